// Live updates, the live tail, the search and the theme switch. The server renders and escapes all markup.
"use strict";

const REFRESH_MS = 2000;
const TIMEOUT_MS = 15000;
const TAIL_ROWS = 200;
// A browser opens at most six connections to a host, and pages need some of them.
const MAX_STREAMS = 4;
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

function isInUse(panel) {
  const selection = getSelection();
  const isSelected = !selection.isCollapsed && selection.containsNode(panel, true);
  return isSelected || panel.querySelector(":active, :focus-visible") !== null;
}

function element(tag, properties, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

// On a phone, a table's rows are stacked, and each cell shows the name of its column.
function labelCells(page) {
  for (const table of page.querySelectorAll("table")) {
    const heads = table.querySelectorAll("th");
    for (const cell of table.querySelectorAll("td")) cell.dataset.label = heads[cell.cellIndex]?.textContent.trim() ?? "";
  }
}

// Show a red card in place of the live panels, whose claims may no longer be true.
function showOutage(title, ...details) {
  const card = element("section", { className: "notice bad failure" }, element("h2", {}, title), ...details);
  if (!card.isEqualNode(byId("outage").firstChild)) byId("outage").replaceChildren(card);
  byId("outage").hidden = false;
  byId("paused").hidden = true;
  byId("sampled").replaceChildren(element("i", { className: "dot bad" }), "Not updated");
}

// Fetch this page again and replace the elements that are marked `data-live`.
// Return false if the browser is leaving the page.
async function refresh() {
  const response = await fetch(location.href, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (response.redirected) {
    location.replace(response.url); // the session has ended
    return false;
  }
  if (byId("failure")) {
    byId("outage").hidden = true;
    if (response.status === 503) return true;
    // If the address is that of a download, this page stays. So reload once, and say what is true.
    response.body.cancel();
    document.querySelector("h1").textContent = document.title = "The cluster responds again";
    byId("failure").replaceWith(element("a", { href: "/" }, "Go to the overview"));
    byId("sampled").hidden = true;
    location.reload();
    return false;
  }
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  labelCells(page);
  const failure = page.getElementById("failure");
  if (failure || !page.getElementById("sampled")) { // a proxy's error page has neither
    showOutage(page.querySelector("h1")?.textContent ?? `Error ${response.status}`, ...(failure?.children ?? []));
    return true;
  }
  const panels = [...document.querySelectorAll("[data-live]")];
  const isPaused = byId("outage").hidden && panels.some((panel) => panel.closest("main") && isInUse(panel));
  byId("outage").hidden = true;
  byId("paused").hidden = !isPaused;
  if (isPaused) return true;
  for (const old of panels) {
    const fresh = page.getElementById(old.id);
    if (!fresh && old.hasAttribute("data-reloads")) location.reload(); // what it waited for has happened
    if (fresh && !fresh.isEqualNode(old) && !old.querySelector(":active, :focus-visible")) old.replaceWith(fresh);
  }
  return true;
}

// Wait for the next refresh. A tab that is shown again gets it at once.
function nextTurn() {
  return new Promise((resolve) => {
    setTimeout(resolve, REFRESH_MS);
    document.onvisibilitychange = resolve;
  });
}

async function keepFresh() {
  for (;;) {
    await nextTurn();
    try {
      if (!document.hidden && !(await refresh())) return;
    } catch {
      const advice = `Check that ringlog console runs at ${location.host}. The cluster's state is unknown.`;
      showOutage("The console is not responding", element("p", {}, advice));
    }
  }
}

// Server-sent events that hold a connection only while the tab is visible. Visible windows tell
// each other about their streams, and the oldest stream stops when there are too many.
function eventStream({ address, onMessage, onError, onCrowded }) {
  const channel = new BroadcastChannel("streams");
  const id = Math.random();
  const newer = new Set();
  let source = null;
  let isWanted = false;
  function update() {
    const shouldRun = isWanted && !document.hidden;
    if (shouldRun === (source !== null)) return;
    source?.close();
    source = shouldRun ? new EventSource(address()) : null;
    if (source) {
      source.onmessage = (event) => onMessage(JSON.parse(event.data));
      source.onerror = () => onError(source.readyState === EventSource.CLOSED);
    }
    newer.clear();
    channel.postMessage({ id, isOpen: shouldRun });
  }
  channel.onmessage = ({ data }) => {
    if (data.isOpen) newer.add(data.id);
    else newer.delete(data.id);
    if (source && newer.size >= MAX_STREAMS) onCrowded();
  };
  document.addEventListener("visibilitychange", update);
  return (wanted) => {
    isWanted = wanted;
    update();
  };
}

function followTail(list) {
  const state = byId("tail-state");
  const button = byId("tail-pause");
  let isLive = false;
  let note = "";
  const run = eventStream({
    address: () => list.dataset.source,
    onMessage({ html, skipped, problem, end }) {
      if (end) return pause(end); // another connection would fail in the same way
      if (skipped) note = "The topic is busy, so only a sample is shown.";
      state.textContent = problem || `Live. ${note}`;
      list.insertAdjacentHTML("afterbegin", html?.trim() ?? "");
      while (list.children.length > TAIL_ROWS) list.lastElementChild.remove();
    },
    onError(isFinal) {
      state.textContent = "Reconnecting…";
      note = "The connection was interrupted, so records may be missing.";
      if (isFinal) pause("Paused");
    },
    onCrowded: () => pause(`Paused, because ${MAX_STREAMS} newer tails or searches are open`),
  });
  function setLive(wanted) {
    isLive = wanted;
    button.textContent = isLive ? "Pause" : "Resume";
    run(isLive);
  }
  function pause(text) {
    setLive(false);
    state.textContent = text;
    note = "Records produced during the pause are not shown.";
  }
  document.addEventListener("visibilitychange", () => {
    if (isLive && document.hidden) note = "Records produced while this tab was hidden are not shown.";
  });
  button.onclick = () => (isLive ? pause("Paused") : setLive(true));
  list.onclick = () => isLive && pause("Paused"); // keep the record that the user opens in place
  setLive(true);
}

function followSearch(list) {
  const source = new URL(list.dataset.source, location);
  const next = new URL(location);
  let summary = "";
  let hasMore = true;
  const run = eventStream({
    address: () => source,
    onMessage({ html, counts, done, cursor, end, examined, matches }) {
      if (counts) {
        list.insertAdjacentHTML("beforeend", html.trim());
        byId("search-state").textContent = summary = `${counts}.`;
        byId("search-progress").value = done;
        next.searchParams.set("cursor", cursor);
        for (const pair of Object.entries({ cursor, examined, matches })) source.searchParams.set(...pair);
        hasMore = cursor !== "";
      }
      if (end) stop(end);
    },
    onError: () => stop("The connection was interrupted."),
    onCrowded: () => stop(`Paused, because ${MAX_STREAMS} newer tails or searches are open.`),
  });
  function stop(why) {
    run(false); // this ends the search in the console too
    byId("search-state").textContent = `${summary} ${why}`;
    byId("search-cancel").hidden = true;
    Object.assign(byId("search-continue"), { href: next, hidden: !hasMore });
  }
  byId("search-cancel").onclick = () => stop("Cancelled.");
  run(true);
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
addEventListener("input", ({ target }) => {
  if (!target.closest("[data-previews]")) return;
  const text = "The form has changed. Preview the reset again.";
  byId("preview")?.replaceWith(element("p", { className: "notice warn", role: "status" }, text));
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
  labelCells(document);
  if (byId("tail")) followTail(byId("tail"));
  if (byId("search")) followSearch(byId("search"));
  if (document.querySelector("main [data-live], [data-retry]")) keepFresh();
});
