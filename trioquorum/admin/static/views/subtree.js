// Subtree operations: copy, move, export, import, and setting one ACL on all nodes.
import { letsChange } from "./acl.js";
import { button, download, el } from "./dom.js";
import { openPlan, znodes } from "./plan.js";
import { sizeText } from "../model/bytes.js";
import { parsed, written } from "../model/export.js";
import { asAddress, joined, nameOf, parentOf, placed, typed, visible } from "../model/paths.js";
import { copyable, copySubtree, existing, importSubtree, NODES_MAX, readSubtree, setAclOfAll, survey } from "../net/subtree.js";

const NO_NODE = -101;
const FILE_BYTES_MAX = 200_000_000;

/**
 * The buttons for a znode.
 * @param {object} session
 * @param {string} path
 * @param {{toast: function(string): void, changed: function(string): void}} tell `changed`: the children of a path have changed
 */
export function subtreeButtons(session, path, tell) {
  const file = el("input", { type: "file", hidden: true, accept: ".json,application/json", class: "import", "aria-label": "File to import" });
  file.addEventListener("change", () => {
    const [chosen] = file.files;
    file.value = "";
    if (chosen) askImport(session, path, chosen, tell);
  });
  return el("div", { class: "row subtree" }, el("span", { class: "dim" }, "Subtree:"),
    button("Copy or move…", () => askCopy(session, path, tell), { disabled: path === "/" }),
    button("Export…", () => askExport(session, path, tell), { title: "Save data and ACLs as a JSON file" }),
    button("Import…", () => file.click(), { title: "Create the znodes of such a file below this one" }), file);
}

/** A field for a path. An unedited value is used as it is: its names may begin or end with blanks. */
function targetField(path) {
  const field = el("input", { value: path, class: "mono", spellcheck: "false", autocomplete: "off", autocapitalize: "off", size: 40 });
  const first = field.value;
  return { root: el("label", {}, "To ", field), get path() { return field.value === first ? path : typed(field.value); } };
}

const stat = async (session, path) => {
  try {
    return (await session.exists(path)).stat;
  } catch (error) {
    if (error.code === NO_NODE) return null;
    throw new Error(`${visible(path)}: ${error.message}`);
  }
};

async function checkParent(session, path) {
  const parent = parentOf(path);
  if (!await stat(session, parent)) throw new Error(`There is no ${visible(parent)} yet; create it first`);
}

const go = (path) => { location.hash = `tree${asAddress(path)}`; };

/** What `copyable` found, as a sentence. */
function inWords({ nodes, bytes, ephemerals }) {
  const out = ephemerals.length ? ` Left out, since they belong to the sessions of clients: ${znodes(ephemerals.length).replace("znode", "ephemeral znode")}.` : "";
  return `${znodes(nodes.length)} with ${sizeText(bytes)} of data.${out}`;
}

const count = (session, path, { signal, say }) => survey(session, path, { signal, told: (found) => say(`${znodes(found)} counted…`) });

function askCopy(session, path, tell) {
  const target = targetField(`${path}-copy`);
  let found = null;
  const prepare = async (progress) => {
    found ??= copyable(await count(session, path, progress));
    const { nodes, ephemerals } = found;
    const to = target.path;
    if (await stat(session, to)) throw new Error(`${visible(to)} exists already; choose another path`);
    await checkParent(session, to);
    const act = (move) => async (running) => {
      const { copied, left } = await copySubtree(session, path, to, move, running);
      for (const each of [to, path]) tell.changed(parentOf(each));
      go(to);
      const rest = left.length ? ` ${znodes(left.length)} remained at the source: ${left[0].message}.` : "";
      return `${znodes(copied)} ${move ? "moved" : "copied"} to ${visible(to)}.${rest}`;
    };
    const acts = [[`Copy ${znodes(nodes.length)}`, act(false)]];
    if (!to.startsWith(`${path}/`)) acts.push([`Move ${znodes(nodes.length)}`, act(true), ""]);
    const stay = ephemerals.length ? " A move leaves them, and the znodes above them, where they are." : "";
    return { said: inWords(found) + stay, paths: ephemerals, acts };
  };
  openPlan({ title: `Copy or move ${visible(path)}`, fields: [target.root], prepare, toast: tell.toast });
}

function askExport(session, path, { toast }) {
  const name = `${nameOf(path).replace("/", "root")}.znodes.json`;
  const act = async ({ signal, say }) => {
    const { nodes } = await readSubtree(session, path, { signal, told: (read) => say(`${znodes(read)} read…`) });
    download(name, written(path, nodes), "application/json");
    return `${znodes(nodes.length)} exported to ${visible(name)}.`;
  };
  const prepare = async (progress) => {
    const found = copyable(await count(session, path, progress));
    return { said: inWords(found), paths: found.ephemerals, acts: [[`Export ${znodes(found.nodes.length)}`, act]] };
  };
  openPlan({ title: `Export ${visible(path)}`, prepare, toast });
}

/** Ask for confirmation, then set this ACL on a znode and all its descendants. */
export function askAcl(session, path, acl, digest, tell) {
  const prepare = async (progress) => {
    const found = await count(session, path, progress);
    const isSafe = await letsChange(acl, session.logins, digest);
    const act = async (running) => {
      await setAclOfAll(session, found, acl, running);
      tell.changed(path);
      return `${znodes(found.length)} have the new ACL.`;
    };
    const warning = isSafe ? "" : " You may lock yourself out: no entry grants the admin permission to everyone or to one of your logins, so you may be unable to change these ACLs again.";
    return { said: `This replaces the ACLs of ${znodes(found.length)}.${warning}`, acts: [[`${isSafe ? "Save" : "Save anyway"} for ${znodes(found.length)}`, act, isSafe ? "main" : "danger"]] };
  };
  openPlan({ title: `The same ACL for ${visible(path)} and all below it`, prepare, toast: tell.toast });
}

/** Read the znodes of an exported file; throws if it is invalid or too large. */
async function readFile(file) {
  if (file.size > FILE_BYTES_MAX) throw new Error(`The file is larger than ${FILE_BYTES_MAX / 1e6} MB`);
  const found = parsed(new Uint8Array(await file.arrayBuffer()));
  if (found.nodes.length > NODES_MAX) throw new Error(`The file has more than ${NODES_MAX.toLocaleString("en")} znodes`);
  return found;
}

async function askImport(session, path, file, tell) {
  const title = `Import ${visible(file.name)}`;
  let found;
  try {
    found = await readFile(file);
  } catch (error) {
    return openPlan({ title, prepare: () => Promise.reject(error), toast: tell.toast });
  }
  const target = targetField(found.top === "/" ? path : joined(path, nameOf(found.top)));
  const overwrite = el("input", { type: "checkbox" });
  const prepare = async (progress) => {
    const to = target.path;
    const nodes = found.nodes.map((node) => ({ ...node, path: placed(to, node.path) }));
    const stats = await existing(session, nodes, { signal: progress.signal });
    if (!stats.has(to)) await checkParent(session, to);
    const over = overwrite.checked;
    const changed = over ? nodes.length : nodes.length - stats.size;
    const act = async (running) => {
      await importSubtree(session, nodes, stats, over, running);
      for (const each of [parentOf(to), to]) tell.changed(each);
      go(to);
      return `${znodes(changed)} imported to ${visible(to)}.`;
    };
    const kept = stats.size ? ` ${znodes(stats.size)} of them ${stats.size === 1 ? "exists" : "exist"} already and will ${over ? "be overwritten, data and ACL" : "stay as they are"}:` : "";
    return { said: `${znodes(nodes.length)} in the file.${kept}`, paths: [...stats.keys()], acts: changed ? [[`Import ${znodes(changed)}`, act, over && stats.size ? "danger" : "main"]] : [] };
  };
  openPlan({ title, fields: [target.root, el("label", {}, overwrite, "Overwrite what exists")], prepare, toast: tell.toast });
}
