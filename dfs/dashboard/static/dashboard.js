// Keeps pages current, shows times in the local zone, switches the theme and submits login links.
// The server renders everything, so all pages also work without this script.
"use strict";

const INTERVAL = 2000; // ms between refreshes
const TIMEOUT = 15000; // ms for one refresh
const root = document.documentElement;
const byId = (id) => document.getElementById(id);

function switchTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const next = (root.dataset.theme || system) === "dark" ? "light" : "dark";
  root.dataset.theme = next === system ? "" : next;
  localStorage.setItem("theme", root.dataset.theme);
}

function localizeTimes(page) {
  for (const element of page.querySelectorAll("time")) {
    element.title = element.textContent;
    element.textContent = new Date(element.dateTime).toLocaleString("sv"); // YYYY-MM-DD hh:mm:ss
  }
}

function submitLoginLink() {
  if (!byId("login") || !/^#[0-9a-f]+$/.test(location.hash)) return;
  byId("token").value = location.hash.slice(1);
  history.replaceState(null, "", location.pathname);
  byId("login").submit();
}

// Makes `shown` equal to `fresh` in place. That keeps the focus, selections, typed text and open
// sections. Elements with an ID are matched by it, and other nodes by their order.
function patch(shown, fresh) {
  if (shown.nodeType !== Node.ELEMENT_NODE) {
    if (shown.nodeValue !== fresh.nodeValue) shown.nodeValue = fresh.nodeValue;
    return;
  }
  for (const name of new Set([...shown.getAttributeNames(), ...fresh.getAttributeNames()])) {
    const value = fresh.getAttribute(name);
    if (name === "open" || value === shown.getAttribute(name)) continue;
    if (value === null) shown.removeAttribute(name);
    else shown.setAttribute(name, value);
  }
  let next = shown.firstChild;
  const removeUntil = (end) => {
    while (next !== end) {
      const gone = next;
      next = next.nextSibling;
      gone.remove();
    }
  };
  for (const child of [...fresh.childNodes]) {
    const match = child.id ? byId(child.id) : next;
    if (match?.parentNode === shown && match.nodeName === child.nodeName && match.id === child.id) {
      removeUntil(match);
      next = match.nextSibling;
      patch(match, child);
    } else {
      shown.insertBefore(child, next);
    }
  }
  removeUntil(null);
}

async function keepCurrent() {
  let received = Date.now();
  let failed = false;

  function showAge() {
    const label = byId("age");
    const age = Math.round(Number(label.dataset.age) + (Date.now() - received) / 1000);
    label.textContent = `Updated ${age < 120 ? `${age} s` : `${Math.round(age / 60)} min`} ago`;
    byId("stale").hidden = !failed && age <= Number(label.dataset.staleAfter);
  }

  setInterval(showAge, 1000);
  for (;;) {
    await new Promise((resume) => setTimeout(resume, INTERVAL));
    try {
      const response = await fetch(location.href, { signal: AbortSignal.timeout(TIMEOUT) });
      // The login has ended, or the volume is gone. The reloaded page explains it.
      if ([401, 403, 404].includes(response.status)) return location.reload();
      const fresh = new DOMParser().parseFromString(await response.text(), "text/html");
      failed = !fresh.getElementById("age"); // such as the error page of a proxy
      if (!failed) {
        localizeTimes(fresh);
        document.title = fresh.title;
        for (const part of ["header", "main"]) {
          patch(document.querySelector(part), fresh.querySelector(part));
        }
        received = Date.now();
      }
    } catch (error) {
      console.warn("The page cannot be refreshed:", error);
      failed = true;
    }
    showAge();
  }
}

addEventListener("hashchange", submitLoginLink);
addEventListener("DOMContentLoaded", () => {
  addEventListener("click", (event) => event.target.closest("#theme") && switchTheme());
  localizeTimes(document);
  submitLoginLink();
  if (byId("age")) keepCurrent();
});
root.dataset.theme = localStorage.getItem("theme") ?? ""; // before the first paint
