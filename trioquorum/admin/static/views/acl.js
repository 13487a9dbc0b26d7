// The ACL of a znode as an editable table.
import { button, el } from "./dom.js";
import { checkEntry, parseList } from "../model/acl_syntax.js";

const PERMISSIONS = [[1, "read"], [2, "write"], [4, "create"], [8, "delete"], [16, "admin"]];
const ALL = 31;
const ADMIN = 16;
const SCHEMES = ["world", "auth", "digest", "ip", "x509", "sasl", "super"];
/** The digest algorithms of servers: the hash length in bytes, and the Web Crypto name if there is one. */
const DIGESTS = {
  MD5: [16], SHA1: [20, "SHA-1"], "SHA-1": [20, "SHA-1"], "SHA-224": [28], "SHA-256": [32, "SHA-256"],
  "SHA-384": [48, "SHA-384"], "SHA-512": [64, "SHA-512"], "SHA3-256": [32], "SHA3-384": [48], "SHA3-512": [64],
};

export const OPEN_ACL = [{ perms: ALL, scheme: "world", id: "anyone" }];
export const OWN_ACL = [{ perms: ALL, scheme: "auth", id: "" }];

/**
 * The editor of an ACL.
 * @param {{perms: number, scheme: string, id: string}[]} acl
 * @param {function(object[]): void} save
 * @param {function(string): void} tell receives what is wrong with an entry
 * @param {string} digest how the servers hash passwords
 * @param {?function(object[]): void} saveAll saves the ACL for the whole subtree
 */
export function aclEditor(acl, save, tell, digest = "SHA1", saveAll = null) {
  const rows = el("tbody", {}, acl.map(entry));
  const add = button("Add", () => rows.append(entry({ perms: 1, scheme: "world", id: "anyone" })), { "aria-label": "Add an entry" });
  const keep = (use) => {
    Promise.all([...rows.children].map((row) => read(row, digest))).then((entries) => use(entries.flat()), (error) => tell(`The ACL is not saved: ${error.message}`));
  };
  const heads = [["scheme"], ["id"], ...PERMISSIONS.map(([, name]) => [name[0], name]), [""]];
  return el("div", { class: "acl" },
    el("p", { class: "dim acl-summary" }, acl.map(inWords).join("; ") || "no permissions"),
    el("table", {}, el("thead", {}, el("tr", {}, heads.map(([name, title]) => el("th", { scope: "col", title, "aria-label": title }, name)))), rows),
    el("p", { class: "row" }, button("Save ACL", () => keep(save), { id: "save-acl" }), saveAll && button("Save for the subtree…", () => keep(saveAll)), add, el("span", { class: "dim" }, "digest: user:password, which is stored as its hash")));
}

/** Whether an ACL is certain to grant ADMIN to a session with these digest logins (`user:password`) and SASL user. */
export async function letsChange(acl, { logins, saslUser }, digest = "SHA1") {
  const own = await Promise.all(logins.map((login) => hashed(login, digest).catch(() => null)));
  const isMine = ({ scheme, id }) => scheme === "world" || (scheme === "auth" && (logins.length > 0 || saslUser)) ||
    (scheme === "digest" && own.includes(id)) || (scheme === "sasl" && id === saslUser);
  return acl.some((entry) => entry.perms & ADMIN && isMine(entry));
}

function inWords({ perms, scheme, id }) {
  const may = PERMISSIONS.filter(([bit]) => perms & bit).map(([, name]) => name).join(", ");
  return `${scheme}:${id} may ${perms === ALL ? "do everything" : may || "do nothing"}`;
}

function entry({ perms, scheme, id }) {
  const schemes = SCHEMES.includes(scheme) ? SCHEMES : [scheme, ...SCHEMES];
  const row = el("tr", {},
    el("td", {}, el("select", { "aria-label": "Scheme" }, schemes.map((name) => el("option", { selected: name === scheme }, name)))),
    el("td", {}, el("input", { class: "acl-id", value: id, "aria-label": "Id", size: 16, spellcheck: "false" })),
    PERMISSIONS.map(([bit, name]) => el("td", {}, el("input", { type: "checkbox", value: bit, checked: Boolean(perms & bit), "aria-label": name }))),
    el("td", {}, button("✕", () => row.remove(), { "aria-label": "Remove this entry", title: "Remove" })));
  return row;
}

/** Return the entries of a row. If its id is a list in zkCli's form, the row is replaced by one for each entry. */
async function read(row, digest) {
  const [{ value: scheme, defaultSelected }] = row.querySelector("select").selectedOptions;
  const { value, defaultValue } = row.querySelector(".acl-id");
  const perms = [...row.querySelectorAll("input:checked")].reduce((all, { value }) => all | Number(value), 0);
  if (value === defaultValue && defaultSelected) return [{ perms, scheme, id: value }]; // as the server sent it, whatever it is
  const id = value.trim();
  const listed = parseList(scheme, id);
  if (listed) {
    row.replaceWith(...listed.map(entry));
    return listed;
  }
  const isLogin = scheme === "digest" && /:./s.test(id);
  return [checkEntry({ perms, scheme, id: isLogin ? await hashed(id, digest) : id })];
}

/** `user:password` as ZooKeeper stores it; `user:hash` as it is. */
async function hashed(login, digest) {
  const [size, name] = DIGESTS[digest];
  const [user, word] = [login.slice(0, login.indexOf(":")), login.slice(login.indexOf(":") + 1)];
  const isHash = new RegExp(`^[A-Za-z0-9+/]{${Math.ceil((size * 4) / 3)}}={${(3 - (size % 3)) % 3}}$`);
  if (isHash.test(word)) return login;
  if (!name) throw new Error(`these servers hash passwords by ${digest}, which browsers do not support; enter user:hash`);
  if (!crypto.subtle) throw new Error("browsers hash passwords only on pages served over TLS or from localhost; enter user:hash");
  const hash = new Uint8Array(await crypto.subtle.digest(name, new TextEncoder().encode(login)));
  return `${user}:${btoa(String.fromCharCode(...hash))}`;
}
