// Keeps the state of the views in the address, as `#view?name=value`, so that links and Back work.

import { button, h, onAction, show } from "./dom.js";

/** @typedef {Record<string, string | undefined>} Settings */

export function place() {
  const [, view = "", query] = /^#([^?]*)\??(.*)/.exec(location.hash) ?? [];
  return { view, settings: /** @type {Settings} */ (Object.fromEntries(new URLSearchParams(query))) };
}

/**
 * Returns the address of a view. Empty settings are left out.
 * @param {string} view
 * @param {Settings} settings
 */
export function address(view, settings) {
  const query = String(new URLSearchParams(Object.entries(settings).flatMap(([name, it]) => (it ? [[name, it]] : []))));
  return `#${view}${query && "?"}${query}`;
}

/**
 * Returns the present address with some settings changed.
 * @param {Settings} changes
 */
export const here = (changes) => address(place().view, { ...place().settings, ...changes });

/** The buttons below a list. A setting of the address has the first item of the page. */
export class Pager {
  /** The page from which each page was reached. The store cannot cheaply be read backwards. */
  #previous = /** @type {Map<string | undefined, string | undefined>} */ (new Map());
  #next = "";
  #id;
  #setting;

  /** @param {string} id */
  constructor(id, setting = "from") {
    this.#id = id;
    this.#setting = setting;
    onAction(id, (action) => {
      const from = place().settings[setting];
      if (action === "next" && this.#next !== from) this.#previous.set(this.#next, from);
      location.hash = here({ [setting]: { next: this.#next, previous: this.#previous.get(from) }[action] });
    });
  }

  /**
   * @param {string} summary
   * @param {string} next  The start of the next page, or empty on the last one.
   */
  show(summary, next) {
    this.#next = next;
    const from = place().settings[this.#setting];
    show(
      this.#id,
      h("span", { class: "muted grow" }, summary),
      button("First", "first", { "aria-disabled": !from && "true" }),
      button("Previous", "previous", { "aria-disabled": !(from && this.#previous.has(from)) && "true" }),
      button("Next", "next", { "aria-disabled": !next && "true" }),
    );
  }
}
