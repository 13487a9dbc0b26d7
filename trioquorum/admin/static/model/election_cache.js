// The elections in a model, recomputed only after new events.
import { electionsOf, isTold } from "./elections.js";

export class Book {
  #model;
  #known = null;

  constructor(model) {
    this.#model = model;
    const invalidate = () => { this.#known = null; };
    model.addEventListener("event", ({ detail }) => { if (isTold(detail)) invalidate(); });
    for (const kind of ["history", "loaded"]) model.addEventListener(kind, invalidate);
  }

  /** The frames that elections are made of, by time. */
  get frames() {
    return this.#read().frames;
  }

  /** The oldest first. */
  get elections() {
    return this.#read().elections;
  }

  #read() {
    if (!this.#known) {
      const frames = this.#model.events(null, -Infinity, Infinity, isTold);
      this.#known = { frames, elections: electionsOf(frames) };
    }
    return this.#known;
  }
}
