// The elections in a model, recomputed only after new events.
import { electionsOf, isElectionEvent } from "./elections.js";
import { newestOf } from "./replay.js";

export class ElectionCache {
  #model;
  #known = null;

  constructor(model) {
    this.#model = model;
    const invalidate = () => { this.#known = null; };
    model.addEventListener("event", ({ detail }) => { if (isElectionEvent(detail)) invalidate(); });
    for (const kind of ["history", "loaded"]) model.addEventListener(kind, invalidate);
  }

  /** The frames that belong to elections, in time order. */
  get frames() {
    return this.#read().frames;
  }

  /** All elections, oldest first. */
  get elections() {
    return this.#read().elections;
  }

  /** The election that all views describe at the shown time; null if there is none. */
  get newest() {
    return newestOf(this.elections, this.#model.live ? Infinity : this.#model.now_ms, this.#model.members);
  }

  #read() {
    if (!this.#known) {
      const frames = this.#model.events(null, -Infinity, Infinity, isElectionEvent);
      this.#known = { frames, elections: electionsOf(frames) };
    }
    return this.#known;
  }
}
