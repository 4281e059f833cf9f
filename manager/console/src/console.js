// Keeps the main part of a page as the manager has it now. Without it pages are as they were loaded.
"use strict";

// Makes `old` like `fresh`, touching only what differs: what has the focus, is open or selected stays so.
function become(old, fresh) {
  if (old.nodeType !== fresh.nodeType || old.nodeName !== fresh.nodeName) {
    old.replaceWith(fresh);
    return;
  }
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  for (const { name } of [...old.attributes]) {
    const chosen = name === "open" && old.nodeName === "DETAILS";
    if (!fresh.hasAttribute(name) && !chosen) old.removeAttribute(name);
  }
  const [have, want] = [[...old.childNodes], [...fresh.childNodes]];
  want.forEach((child, at) => (at < have.length ? become(have[at], child) : old.append(child)));
  have.slice(want.length).forEach((child) => child.remove());
}

// The manager sends an event at least every five seconds.
const SILENCE_MS = 15000;
// Each stream ends after a minute, and the next one begins a second later.
const RECONNECT_MS = 5000;

function follow(main) {
  const state = document.getElementById("state");
  const warning = Object.assign(document.createElement("p"), { id: "stale", role: "alert" });
  let source, silence, lost;
  let heardAt = new Date();

  function expectEvent() {
    clearTimeout(silence);
    clearTimeout(lost);
    lost = undefined;
    silence = setTimeout(warn, SILENCE_MS);
  }

  function heard() {
    heardAt = new Date();
    warning.remove();
    state.textContent = "Live";
    expectEvent();
  }

  function warn() {
    warning.textContent = `The manager has not updated this page since ${heardAt.toISOString().slice(11, 19)} UTC, so it may be out of date.`;
    main.before(warning);
    state.textContent = "Not live";
    for (const banner of main.querySelectorAll(".health:not(.answer)")) {
      banner.className = "health warning";
      banner.textContent = "The manager does not answer, so the present state is unknown.";
    }
    // A new stream begins with the whole main part, which restores the banners.
    connect();
  }

  function connect() {
    source?.close();
    source = new EventSource(location.href);
    expectEvent();
    source.addEventListener("main", (event) => {
      const fresh = document.createElement("template");
      fresh.innerHTML = event.data;
      const holder = main.cloneNode(false);
      holder.append(fresh.content);
      become(main, holder);
      heard();
    });
    source.addEventListener("unchanged", heard);
    source.onerror = () => {
      lost ??= setTimeout(warn, RECONNECT_MS);
      if (!warning.isConnected) state.textContent = "Connecting";
    };
  }

  connect();
  addEventListener("pagehide", () => source.close());
  addEventListener("pageshow", (event) => event.persisted && connect());
}

const main = document.querySelector("[data-live]");
if (main) follow(main);

// Reloading the result of a form would send that form again.
const result = document.querySelector("[data-result-of]");
if (result) history.replaceState(null, "", result.dataset.resultOf);

// A manager carries out a repeated form only once, but the second click may reach another replica.
addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("form[method=post] button")) event.preventDefault();
});

// The link of a first start has its secret behind "#", where no server and no log sees it.
const secret = document.querySelector("input[data-fragment]");
if (secret && location.hash.length > 1) {
  secret.value = location.hash.slice(1);
  history.replaceState(null, "", location.pathname);
}
