// Starts the console: its views, the keyboard and the theme.

import { showAccess } from "./access.js";
import { offerBackup } from "./backup.js";
import { showRemedies } from "./banner.js";
import { followCluster } from "./cluster.js";
import { byId, setTabStops, show } from "./dom.js";
import { focusSearch, showKeys } from "./keys.js";
import { showLeases } from "./leases.js";
import { showLocks } from "./locks.js";
import { place } from "./place.js";
import { showQuotas } from "./quotas.js";
import { startSession } from "./session.js";
import { showTop } from "./top.js";

/** @type {Map<string, (signal: AbortSignal) => void>} */
const VIEWS = new Map([["cluster", () => {}], ["top", showTop], ["keys", showKeys], ["locks", showLocks], ["leases", showLeases], ["quotas", showQuotas], ["access", showAccess], ["help", showRemedies]]);
const THEMES = ["auto", "light", "dark"];

let visit = new AbortController();

function navigate() {
  visit.abort();
  visit = new AbortController();
  const view = VIEWS.has(place().view) ? place().view : "cluster";
  [...VIEWS.keys()].forEach((name, at) => {
    byId(name, HTMLElement).hidden = name !== view;
    const link = document.querySelectorAll(".top nav a")[at];
    if (!link) return;
    link.ariaCurrent = name === view ? "page" : null;
    if (name !== view) return;
    // The link leads back to where the view was left.
    link.setAttribute("href", place().view === view ? location.hash : `#${view}`);
    document.title = `${link.textContent} · mökv`;
  });
  VIEWS.get(view)?.(visit.signal);
}

/** @param {KeyboardEvent} event */
function handleKey(event) {
  const { target, key } = event;
  if (!(target instanceof Element) || target.closest("input, dialog") || event.ctrlKey || event.metaKey || event.altKey) return;
  const links = [...(target.closest("table.list")?.querySelectorAll("a") ?? [])];
  const at = links.findIndex((link) => link === target);
  const next = { ArrowDown: at + 1, ArrowUp: at - 1, Home: 0, End: links.length - 1 }[key];
  if (key === "/") {
    event.preventDefault();
    focusSearch();
  } else if (at >= 0 && next !== undefined) {
    event.preventDefault();
    links[next]?.focus();
    setTabStops(document);
  }
}

/** @param {string} [theme]  The default is the user's last choice. */
function setTheme(theme) {
  try {
    theme ??= localStorage.getItem("mokv-theme") ?? "auto";
    localStorage.setItem("mokv-theme", theme);
  } catch {
    // Without storage, the choice lasts until a reload.
  }
  document.documentElement.dataset.theme = theme ??= "auto";
  show("theme", `Theme: ${theme}`);
}

setTheme();
byId("theme", Element).addEventListener("click", () => {
  setTheme(THEMES[(THEMES.indexOf(document.documentElement.dataset.theme ?? "") + 1) % THEMES.length]);
});
addEventListener("hashchange", navigate);
addEventListener("keydown", handleKey);
startSession();
followCluster();
offerBackup();
navigate();
