// Parses typed ACL entries, and finds those that no login can match. The command has these rules in bulk/acl_syntax.py.
const BITS = { r: 1, w: 2, c: 4, d: 8, a: 16 };
const SEPARATOR = /(:[rwcda]*)\s*,\s*(?=[\w.-]+:)/g;
const ENTRY = /^([^:]+):(.*):([rwcda]*)$/s;
const STARTS_WITH_SCHEME = /^(world|auth|digest|ip|sasl|x509):.*:/s;
const EMBEDDED_ENTRY = /[\s,;](world|auth|digest|ip|sasl|x509):/;
const DIGEST_ID = /^[^:]*:[A-Za-z0-9+/]{22,}={0,2}$/;
const INVALID_PRINCIPAL = /,|^[\s/@]|[\s/@]$|\/@/;
const CHARACTER = String.raw`[^,=+<>#;"\\\0]|\\[,=+<>#;"\\]|\\00`;
const VALUE = String.raw`(?:\\[ \r])*(?![ \r])(?:(?:${CHARACTER})+(?<![ \r])(?:\\[ \r])*)?`;
const ATTRIBUTE = `(?:(?:CN=(?=[^,+])|(?:C|L|ST|STREET|O|OU|DC|UID)=)(?:#[0-9a-f]+|${VALUE})|[0-9.]+=#[0-9a-f]+)`;
const SUBJECT = new RegExp(`^${ATTRIBUTE}(?:[,+]${ATTRIBUTE})*$`, "s");

/**
 * Return the entries in a field for an id, if it holds an ACL in zkCli's form, with or without its first scheme.
 * @returns {?{perms: number, scheme: string, id: string}[]} null if the text is only an id
 * @throws {Error} an entry is malformed, or no login can match it
 */
export function parseList(scheme, text) {
  const isComplete = STARTS_WITH_SCHEME.test(text);
  const [, id] = /^(.*):[rwcda]+$/s.exec(text) ?? [];
  // A password and an IPv6 address can also end like an entry.
  const hasPermissions = id !== undefined && scheme !== "ip" && (scheme !== "digest" || DIGEST_ID.test(id));
  if (!isComplete && !hasPermissions && !EMBEDDED_ENTRY.test(text)) return null;
  return (isComplete ? text : `${scheme}:${text}`).replace(SEPARATOR, "$1\0").split("\0").map(parseEntry);
}

function parseEntry(text) {
  const [, scheme, id, letters] = ENTRY.exec(text) ?? [];
  if (!scheme) throw new Error("expected entries like world:anyone:r, with commas between them; the letters are rwcda");
  return checkEntry({ perms: [...letters].reduce((perms, letter) => perms | BITS[letter], 0), scheme, id });
}

/** Return a typed entry, or throw an error that describes its mistake. */
export function checkEntry(entry) {
  const problem = findProblem(entry);
  if (problem) throw new Error(problem);
  return entry;
}

function findProblem({ perms, scheme, id }) {
  if (EMBEDDED_ENTRY.test(id)) return `the id of a ${scheme} entry contains another entry; write scheme:id:perms,scheme:id:perms`;
  if (!id.trim() && scheme !== "auth") return `a ${scheme} entry has an empty id, which no login would match`;
  if (!perms && scheme !== "world") return `a ${scheme} entry has no permissions`;
  if (scheme === "auth" && !["", "anyone"].includes(id)) return "an auth entry always stands for your own logins; leave its id empty";
  if (scheme === "digest" && !DIGEST_ID.test(id)) return "a digest entry needs user:password as its id, or user:hash within a list";
  if (scheme === "sasl" && INVALID_PRINCIPAL.test(id)) return `no login would match the sasl id "${id}"; name one user, like billing`;
  if (scheme === "x509" && id.includes("=") && !SUBJECT.test(id)) return `no login would match the x509 id "${id}"; write it like CN=billing,O=Example, without extra spaces and with unescaped letters`;
  if (scheme === "ip" && id.includes("%")) return `the ip id "${id}" cannot be limited to a zone; remove the part from the % on`;
  return "";
}
