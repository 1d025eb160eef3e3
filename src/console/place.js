// Keeps the state of the views in the address, as `#view?name=value`, so that links and Back work. The rest of what
// outlasts a reload is in the storage of the tab.

import { button, h, onAction, show } from "./dom.js";

/** @typedef {Record<string, string | undefined>} Settings */

/** The most pages of a list that Previous leads back through. */
const MAX_PREVIOUS = 200;

/**
 * Keeps a list until the tab closes, or its user changes.
 * @type {(name: string, list: unknown[]) => void}
 */
export function store(name, list) {
  try {
    sessionStorage.setItem(`mokv-${name}`, JSON.stringify(list));
  } catch {
    // Without storage, the list lasts until a reload.
  }
}

/** @type {(name: string) => any[]} */
export function stored(name) {
  try {
    return [...JSON.parse(sessionStorage.getItem(`mokv-${name}`) ?? "[]")];
  } catch {
    return [];
  }
}

export function clearStored() {
  try {
    sessionStorage.clear();
  } catch {
    // Without storage, nothing was kept.
  }
}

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

/** Goes to an address, and restarts its view before returning, even if the address is the present one. */
export function revisit(hash = location.hash) {
  if (hash !== location.hash) history.pushState(null, "", hash);
  dispatchEvent(new HashChangeEvent("hashchange"));
}

/** The buttons below a list. A setting of the address has the first item of the page. */
export class Pager {
  /**
   * Pairs of a page and the one from which it was reached, newest first. The store cannot cheaply be read backwards.
   * @type {[page: string, previous: string][]}
   */
  #steps;
  #next = "";
  #id;
  #setting;

  /** @param {string} id */
  constructor(id, setting = "from") {
    this.#id = id;
    this.#setting = setting;
    this.#steps = stored(id);
    onAction(id, (action) => {
      const from = place().settings[setting] ?? "";
      if (action === "next" && this.#next !== from) {
        this.#steps = [[this.#next, from], ...this.#steps.slice(0, MAX_PREVIOUS - 1)];
        store(id, this.#steps);
      }
      location.hash = here({ [setting]: { next: this.#next, previous: this.#previous(from) }[action] });
    });
  }

  /** @param {string | undefined} from */
  #previous(from) {
    return this.#steps.find(([page]) => page === from)?.[1];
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
      button("Previous", "previous", { "aria-disabled": this.#previous(from) === undefined && "true" }),
      button("Next", "next", { "aria-disabled": !next && "true" }),
    );
  }
}
