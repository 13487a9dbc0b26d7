// Keeps the paths that one login has visited from the next. A page cannot delete entries of the browser's history, so
// each entry is marked with the login that made it, and the Tree tab does not follow an entry of another login.

export class Visits {
  #mark = null; // identifies the current login; null without one

  constructor() {
    // A reload ends the login, but it should stay at the znode that was on the screen.
    const [navigation] = /** @type {PerformanceNavigationTiming[]} */ (performance.getEntriesByType("navigation"));
    if (navigation?.type === "reload") this.claim();
  }

  /** Begin the visits of a new login. The mark is not its user's name, because anybody can claim a digest user. */
  begin(/** @type {import("../net/login.js").Login} */ login) {
    this.#mark = login.scheme ? performance.timeOrigin + performance.now() : null;
  }

  /** Whether the current entry of the browser's history belongs to another login. */
  get isForeign() {
    return ![null, this.#mark].includes(history.state?.login ?? null);
  }

  /** Mark the current entry as one of the current login. */
  claim() {
    history.replaceState({ login: this.#mark }, "");
  }
}
