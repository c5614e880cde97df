// Live updates, the live tail, the search and the theme switch. The server renders and escapes all markup.
"use strict";

const REFRESH_MS = 2000;
const TAIL_ROWS = 200;
const root = document.documentElement;
const byId = (id) => document.getElementById(id);

// This runs before the first paint, so that the page does not flash in the other theme.
root.dataset.theme = localStorage.getItem("theme") ?? "";

function switchTheme() {
  const prefersDark = matchMedia("(prefers-color-scheme: dark)").matches;
  const isDark = root.dataset.theme ? root.dataset.theme === "dark" : prefersDark;
  root.dataset.theme = isDark ? "light" : "dark";
  localStorage.setItem("theme", root.dataset.theme);
}

function isInUse(element) {
  const selection = getSelection();
  const isSelected = !selection.isCollapsed && selection.containsNode(element, true);
  return isSelected || element.querySelector(":active, :focus-visible") !== null;
}

// Fetch this page again and replace the elements that are marked `data-live`.
async function refresh() {
  const response = await fetch(location.href);
  if (response.redirected) location.reload(); // the session has ended
  if (byId("failure")) {
    if (response.status !== 503) location.reload();
    return "";
  }
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  for (const old of document.querySelectorAll("[data-live]")) {
    const fresh = page.getElementById(old.id);
    if (fresh && !fresh.isEqualNode(old) && !isInUse(old)) old.replaceWith(fresh);
  }
  return response.ok ? "" : `${page.querySelector("h1")?.textContent ?? response.statusText}.`;
}

async function keepFresh() {
  if (!document.hidden) {
    const problem = await refresh().catch(() => "The console is not responding.");
    byId("stale").textContent = `${problem} This page may be out of date.`;
    byId("stale").hidden = !problem;
  }
  setTimeout(keepFresh, REFRESH_MS);
}

function followTail(list) {
  const state = byId("tail-state");
  const button = byId("tail-pause");
  let source = null;
  let note = "";
  function toggle() {
    if (source) {
      source.close();
      source = null;
      state.textContent = "Paused";
      note = "Records produced during the pause are not shown.";
    } else {
      source = new EventSource(list.dataset.source);
      source.onmessage = show;
      source.onerror = () => {
        note = "The connection was interrupted, so records may be missing.";
        if (source.readyState === EventSource.CLOSED) toggle();
      };
    }
    button.textContent = source ? "Pause" : "Resume";
  }
  function show(event) {
    const { html, skipped, problem } = JSON.parse(event.data);
    if (skipped) note = "The topic is busy, so only a sample is shown.";
    state.textContent = problem || `Live. ${note}`;
    list.insertAdjacentHTML("afterbegin", html?.trim() ?? "");
    while (list.children.length > TAIL_ROWS) list.lastElementChild.remove();
  }
  button.onclick = toggle;
  list.onclick = () => source && toggle(); // keep the record that the user opens in place
  toggle();
}

function followSearch(list) {
  const source = new EventSource(list.dataset.source);
  const next = new URL(location);
  let summary = "";
  let hasMore = true;
  function stop(why) {
    source.close(); // this ends the search in the console too
    byId("search-state").textContent = `${summary} ${why}`;
    byId("search-cancel").hidden = true;
    Object.assign(byId("search-continue"), { href: next, hidden: !hasMore });
  }
  source.onmessage = (event) => {
    const { html, counts, done, cursor, end } = JSON.parse(event.data);
    if (counts) {
      list.insertAdjacentHTML("beforeend", html.trim());
      byId("search-state").textContent = summary = `${counts}.`;
      byId("search-progress").value = done;
      next.searchParams.set("cursor", cursor);
      hasMore = cursor !== "";
    }
    if (end) stop(end);
  };
  source.onerror = () => stop("The connection was interrupted.");
  byId("search-cancel").onclick = () => stop("Cancelled.");
}

// Show a field marked `data-when="name=value"` only while that choice is selected.
function showChosenFields() {
  for (const label of document.querySelectorAll("[data-when]")) {
    const [name, value] = label.dataset.when.split("=");
    label.hidden = label.control.disabled = label.control.form.elements[name].value !== value;
  }
}

addEventListener("submit", (event) => {
  const form = event.target;
  if (form.method !== "post") return;
  if (form.ariaBusy || (form.dataset.confirm && !confirm(form.dataset.confirm))) {
    event.preventDefault();
  } else {
    form.ariaBusy = "true"; // a double click must not send a record twice
  }
});
addEventListener("change", showChosenFields);
addEventListener("pageshow", () => {
  for (const form of document.forms) form.ariaBusy = null;
  showChosenFields();
});
addEventListener("DOMContentLoaded", () => {
  const address = new URL(location);
  address.searchParams.delete("outcome"); // so that a reload does not repeat the message
  history.replaceState(null, "", address);
  byId("theme")?.addEventListener("click", switchTheme);
  showChosenFields();
  if (byId("tail")) followTail(byId("tail"));
  if (byId("search")) followSearch(byId("search"));
  if (document.querySelector("main [data-live], [data-retry]")) setTimeout(keepFresh, REFRESH_MS);
});
