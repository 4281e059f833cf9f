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

function follow(main) {
  const source = new EventSource(location.href);
  const state = document.getElementById("state");
  let lost;
  source.addEventListener("main", (event) => {
    clearTimeout(lost);
    lost = undefined;
    const fresh = document.createElement("template");
    fresh.innerHTML = event.data;
    const holder = main.cloneNode(false);
    holder.append(fresh.content);
    become(main, holder);
    if (state) state.textContent = "Live";
  });
  source.addEventListener("end", () => {
    source.close();
    if (state) state.textContent = "Ended";
  });
  source.onerror = () => {
    // Each stream ends after a minute, and the next one begins a second later.
    lost ??= setTimeout(() => {
      for (const banner of main.querySelectorAll(".health")) {
        banner.className = "health warning";
        banner.textContent = "The manager does not answer, so the cluster's state is unknown.";
      }
    }, 5000);
    if (state) state.textContent = source.readyState === EventSource.CLOSED ? "Not live: load the page again" : "Connecting";
  };
  addEventListener("pagehide", () => source.close());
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
