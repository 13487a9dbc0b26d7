// A small tab list inside a view, with arrow-key navigation.
import { button, el } from "./dom.js";

export class TabList {
  /** The name of the selected tab. */
  selected = "";
  #tabs;
  #changed;

  /** `titles` maps each tab's name to its title. `changed(name)` is called whenever a tab is selected. */
  constructor(prefix, label, titles, changed) {
    this.#changed = changed;
    this.#tabs = Object.entries(titles).map(([name, title]) => ({
      name,
      button: button(title, () => this.select(name), { role: "tab", id: `${prefix}-${name}`, "aria-controls": `${prefix}-${name}-panel` }),
      panel: el("div", { role: "tabpanel", id: `${prefix}-${name}-panel`, "aria-labelledby": `${prefix}-${name}` }),
    }));
    const list = el("div", { role: "tablist", "aria-label": label, class: "tab-list" }, this.#tabs.map((tab) => tab.button));
    list.addEventListener("keydown", (event) => {
      const step = { ArrowRight: 1, ArrowLeft: -1 }[event.key];
      if (!step) return;
      const next = this.#tabs.at((this.#tabs.findIndex((tab) => tab.button === event.target) + step) % this.#tabs.length);
      next.button.focus();
      this.select(next.name);
    });
    this.root = el("div", {}, list, this.#tabs.map((tab) => tab.panel));
    this.select(this.#tabs[0].name);
  }

  /** The element that holds the content of a tab. */
  panel(name) {
    return this.#tabs.find((tab) => tab.name === name).panel;
  }

  select(name) {
    this.selected = name;
    for (const tab of this.#tabs) {
      const on = tab.name === name;
      tab.panel.hidden = !on;
      tab.button.tabIndex = on ? 0 : -1;
      tab.button.setAttribute("aria-selected", String(on));
    }
    this.#changed(name);
  }
}
