// The nursery tree of each peer: Trio tasks, and what their nurseries hold. Requested only while the view is visible.
import { el, whileShown } from "./dom.js";
import { paced, styled, who } from "./event_text.js";
import { countBelow, findTasks, isReplicationTask, isRoleTask, lastRoleEnd, peerTaskOf, without } from "../model/tasks.js";
import { timeText } from "../model/words.js";

const ASK_MS = 2000;
const LEAD =
  "Each peer is a tree of Trio tasks, and each dashed line is a nursery. When a role ends, its subtree is cancelled, " +
  "while the election keeps running. This view ignores the timeline.";

/** The view. */
export function mount(root, { model, feeds, book }) {
  styled("views/tasks.css");
  const words = el("input", { type: "search", placeholder: "find a task", "aria-label": "Find a task by its name" });
  const trees = el("div", { class: "task-trees" });
  root.append(el("div", { class: "row" }, el("p", { class: "dim lead" }, LEAD), words), trees);
  let timer = null;
  const ask = () => {
    if (!model.recording) for (const id of feeds.heard()) feeds.ask(id, { ask: "tasks" });
  };
  const drawn = new Map();
  const draw = () => {
    if ([...drawn.keys()].some((id) => !model.ids().includes(id))) { // a recording has replaced the peers
      drawn.clear();
      trees.replaceChildren();
    }
    for (const id of model.ids()) {
      if (!drawn.has(id)) drawn.set(id, new Tree(id, trees));
      const tree = model.link(id) === "live" ? model.tasks(id) : null;
      const roleEnd = tree && lastRoleEnd(book.frames, id, model.members);
      if (tree) drawn.get(id).show(tree, roleEnd, model.tasksBefore(id, roleEnd?.wall_ms), words.value.trim().toLowerCase());
      else drawn.get(id).clear(model.recording ? "A recording holds no tasks." : "This page cannot reach the peer.");
      drawn.get(id).markStale(Boolean(tree) && model.isUnresponsiveNow(id));
    }
  };
  words.addEventListener("input", draw);
  const view = whileShown(model, paced(draw));
  return {
    shown(visible) {
      clearInterval(timer);
      if (visible) {
        ask();
        timer = setInterval(ask, ASK_MS);
      }
      view.shown(visible);
    },
  };
}

/** The tasks of one peer. Branches stay as the user has set them, and new tasks are highlighted for a moment. */
class Tree {
  #root;
  #count = el("span", { class: "dim num" });
  #staleNote = el("p", { class: "stale-note", hidden: true }, el("b", {}, "Stale:"), " the peer does not respond. These were its last known tasks.");
  #toggled = new Map(); // path -> whether the user has opened or closed that branch
  #paths = null; // the paths of the tasks that are shown
  #previousPaths = null;
  #query = "";
  #last = "";

  constructor(id, parent) {
    this.#root = el("div", { class: "task-tree", "data-peer": id });
    parent.append(el("section", {}, el("h3", {}, who(id), " ", this.#count), this.#staleNote, this.#root));
    // Keys click as well. "toggle" would come later, perhaps after everything was redrawn.
    this.#root.addEventListener("click", ({ target }) => {
      const details = target.closest("summary")?.parentElement;
      if (details) this.#toggled.set(details.dataset.path, !details.open);
    });
  }

  /** Show or remove the warning that the tree may be outdated. */
  markStale(isStale) {
    this.#staleNote.hidden = !isStale;
    this.#root.classList.toggle("stale", isStale);
  }

  /** Replace the tree with the reason why it is unknown. */
  clear(reason) {
    if (reason === this.#last) return;
    this.#last = reason;
    this.#paths = null;
    this.#count.textContent = "";
    this.#root.replaceChildren(el("p", { class: "dim" }, reason));
  }

  /** Draw a process's tree. `roleEnd` describes its previous role, and `oldTree` the tree during that role. */
  show(tree, roleEnd, oldTree, query) {
    const key = `${query}|${roleEnd?.wall_ms}|${JSON.stringify(tree)}`;
    if (key === this.#last) return;
    this.#last = key;
    this.#query = query;
    this.#previousPaths = this.#paths;
    this.#paths = new Set();
    const peer = peerTaskOf(tree);
    const outside = peer === tree ? null : this.#group("rest of the process", without(tree, [peer]));
    this.#root.replaceChildren(el("ul", {}, this.#peer(peer), outside));
    if (roleEnd) this.#root.prepend(this.#cancellation(roleEnd, oldTree));
    this.#count.textContent = `${1 + countBelow(peer)} tasks`;
  }

  /** The peer's task, with the election and the role first. A standalone server has neither. */
  #peer(task) {
    const children = task.nurseries.flat();
    const main = [...children.filter(({ name }) => name === "election"), ...children.filter(isRoleTask)];
    if (!main.length) return this.#task(task, "", true);
    const content = main.map((child) => el("ul", { class: "nursery main" }, this.#task(child, "/peer", true)));
    content.push(el("ul", {}, this.#group("other tasks", without(task, main))));
    return this.#branch(task, "/peer", this.#label(task.name, "/peer"), content, true);
  }

  /** A note on the role that ended last. It lists the role's tasks only if the page saw them while they ran. */
  #cancellation({ wall_ms, role, reason }, oldTree) {
    const name = `role: ${role.toUpperCase()}`;
    const roles = oldTree ? findTasks(oldTree, (task) => task.name === name) : [];
    return el("div", { class: "cancelled" },
      el("p", {}, el("b", {}, "Cancelled"), " the subtree of ", el("code", {}, name), ` at ${timeText(wall_ms)}. Reason: ${reason}.`),
      roles.length === 1 ? el("ul", {}, this.#group("its tasks, as last seen", roles[0])) : null);
  }

  /** A collapsed branch with the children of `task`, under a title instead of the task's name. */
  #group(title, task) {
    return this.#branch(task, title, el("span", { class: "dim" }, title), this.#nurseries(task, title), false);
  }

  #task(task, above, opensByDefault = isReplicationTask(task)) {
    const path = unique(`${above}/${task.name}`, this.#paths);
    const label = this.#label(task.name, path);
    if (!countBelow(task)) return el("li", { class: "leaf" }, label);
    return this.#branch(task, path, label, this.#nurseries(task, path), opensByDefault);
  }

  #nurseries({ nurseries, left_out }, path) {
    const list = (children) => el("ul", { class: "nursery" }, children.map((child) => this.#task(child, path)));
    const more = left_out ? el("p", { class: "dim" }, `and ${left_out} more`) : null;
    return [...nurseries.filter((children) => children.length).map(list), more];
  }

  #branch(task, path, label, content, opensByDefault) {
    const holdsMatch = findTasks(task, (each) => each !== task && this.#matches(each.name)).length > 0;
    const open = this.#toggled.get(path) ?? (opensByDefault || holdsMatch);
    const size = el("span", { class: "size dim num", title: "Tasks in this branch" }, countBelow(task));
    return el("li", {}, el("details", { open, "data-path": path }, el("summary", {}, label, " ", size), content));
  }

  #label(name, path) {
    this.#paths.add(path);
    const label = el("code", { title: name }, short(name));
    label.classList.toggle("fresh", this.#previousPaths !== null && !this.#previousPaths.has(path));
    label.classList.toggle("found", this.#matches(name));
    return label;
  }

  #matches(name) {
    return this.#query !== "" && name.toLowerCase().includes(this.#query);
  }
}

/** Return `path`, with a numeric suffix if `paths` already contains it. */
function unique(path, paths) {
  let found = path;
  for (let at = 2; paths.has(found); at++) found = `${path} ${at}`;
  return found;
}

/** The end of a dotted name, which says what runs: a function, or a class and its method. */
function short(name) {
  if (/[ /]/.test(name)) return name;
  const parts = name.replaceAll("<locals>.", "").split(".");
  return parts.slice(/^_*[A-Z]/.test(parts.at(-2) ?? "") ? -2 : -1).join(".");
}
