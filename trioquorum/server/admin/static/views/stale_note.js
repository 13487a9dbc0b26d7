// The warning above a view whose content is incomplete or may be outdated.
import { el } from "./dom.js";
import { NO_QUORUM } from "../model/diagnosis.js";

export class StaleNote {
  root = el("p", { class: "stale-note", role: "status", hidden: true });

  /** Show `text`, or hide the note if it is empty. */
  show(text) {
    this.root.hidden = !text;
    if (this.root.textContent !== text) this.root.textContent = text;
  }
}

/** Name the peers whose `items`, such as "clients", are missing from a view of the present, or may be outdated. */
export function describeStalePeers(model, items) {
  if (model.recording) return "";
  const describe = (id) => {
    const staleness = model.stalenessNow(id);
    if (staleness !== "paused" && model.link(id) !== "live") return `This page has no connection to peer ${id}, so its ${items} are not shown.`;
    if (staleness === NO_QUORUM) return `Peer ${id} has no quorum, so what it reports about its ${items} may be outdated.`;
    return staleness && `Peer ${id} is ${staleness}, so its ${items} are not shown.`;
  };
  // A member that was removed is expected to stop.
  const ids = model.ids().filter((id) => model.isMember(id) || !model.isUnresponsiveNow(id));
  return ids.map(describe).filter(Boolean).join(" ");
}
