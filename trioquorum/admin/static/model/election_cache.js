// The elections in a model, recomputed only after new events.
import { electionsOf, isElectionEvent } from "./elections.js";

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

  #read() {
    if (!this.#known) {
      const frames = this.#model.events(null, -Infinity, Infinity, isElectionEvent);
      this.#known = { frames, elections: electionsOf(frames) };
    }
    return this.#known;
  }
}
