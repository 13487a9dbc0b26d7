// One change from the history of a znode: its author, and its effect on the value or the ACL.
import { sizeText } from "../model/bytes.js";
import { visible } from "../model/paths.js";
import { dateText } from "../model/words.js";
import { el } from "./dom.js";

const WORDS = { created: "created", changed: "changed", acl: "ACL changed", deleted: "deleted" };
const UNFINISHED = "ip:0.0.0.0/32:"; // as in bulk/types.py

/** Whether a change has set the ACL that a znode has only during a restore, an import or a copy. */
export const hasTemporaryAcl = ({ acl }) => acl.length > 1 && acl.includes(UNFINISHED);

/** The ACL with which a change has created a znode, or null. */
export function initialAcl(change) {
  if (change.change !== "created" || !change.acl) return null;
  return el("div", { class: "dim initial-acl" }, `${hasTemporaryAcl(change) ? "Temporary ACL" : "ACL"}: ${visible(change.acl.join(", "))}`);
}

/** Describe a change and, if known, its author. */
export function headline({ time_ms, change, version, client, identities, session, zxid, request }) {
  const who = client || (session ? `session ${session}` : null);
  const by = who && identities ? `${who} as ${identities.join(", ")}` : who;
  const what = change === "changed" ? `version ${version}` : WORDS[change];
  return [el("span", { class: "num dim", title: `zxid ${zxid}` }, dateText(time_ms)), ` ${what}`, by ? el("span", { class: "dim" }, ` by ${visible(by)}`) : null,
    { restore: " by restoring a snapshot", null: ", seen in a snapshot" }[request]];
}

/** The lines that a change has removed and added, or null. */
export function difference(change) {
  const lines = change.diff?.filter((line) => !line.startsWith("@@")) ?? [];
  if (change.change === "acl") {
    const [old, now] = [change.acl_before ?? [], change.acl ?? []];
    lines.push(...old.filter((each) => !now.includes(each)).map((each) => `-${each}`), ...now.filter((each) => !old.includes(each)).map((each) => `+${each}`));
  }
  for (const [sign, data] of [["-", change.before_data], ["+", change.data]]) {
    if (data) lines.push(`${sign}${sizeText(data.bytes)}, SHA-256 ${data.sha256}`);
  }
  const kinds = { "-": "went", "+": "came" };
  return lines.length ? el("pre", { class: "difference" }, lines.map((line) => el("span", { class: kinds[line[0]] }, `${line}\n`))) : null;
}
