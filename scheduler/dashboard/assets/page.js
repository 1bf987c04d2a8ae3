// Keeps an open page up to date, and helps with forms. Everything except the live log works without JavaScript.
"use strict";

const main = document.querySelector("main");
const lost = document.getElementById("lost");

// Times are the schedulers' in UTC; people read their own clock. Ages have the exact time behind them.
const localise = (root) => {
  for (const time of root.querySelectorAll("time")) {
    const at = new Date(time.dateTime);
    if (Number.isNaN(at.getTime())) continue;
    const local = at.toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" });
    const utc = at.toISOString().slice(0, 19).replace("T", " ");
    time.title = `${local} (${utc} UTC)`;
    if (time.classList.contains("local")) time.textContent = local;
  }
};

// Puts the parts of a page that was fetched anew in place of the old ones. What somebody works in stays as it is.
const replace = (text) => {
  const fresh = new DOMParser().parseFromString(text, "text/html");
  localise(fresh);
  document.dispatchEvent(new CustomEvent("fresh", { detail: fresh }));
  for (const part of document.querySelectorAll("[data-part]")) {
    const other = fresh.getElementById(part.id);
    if (!other) continue;
    const focused = document.activeElement;
    if (part.contains(focused) && focused.matches("input, select, textarea")) continue;
    if (part.innerHTML === other.innerHTML) continue;
    const links = [...part.querySelectorAll("a, button")];
    const place = links.indexOf(focused);
    part.innerHTML = other.innerHTML;
    if (place >= 0) [...part.querySelectorAll("a, button")][place]?.focus({ preventScroll: true });
  }
};

// What went wrong, if anything; then the page tries again by itself.
const say = (text) => {
  lost.textContent = text && `${text} This page may be out of date. Retrying automatically.`;
  lost.hidden = !text;
  if (text) setTimeout(refresh, 3000);
};

let fetching = false;
let again = false;
let drawn = Date.now();
// A page whose visitor signs out would be refused, and load itself over the answer.
let leaving = false;
const refresh = async () => {
  if (leaving) return;
  if (fetching) {
    again = true;
    return;
  }
  fetching = true;
  drawn = Date.now();
  try {
    const answer = await fetch(location.href, { headers: { "X-Part": "1" } });
    if (answer.status === 401) {
      location.reload();
      return;
    }
    if (answer.ok) replace(await answer.text());
    say(answer.ok || answer.status < 500 ? "" : "The schedulers are not responding.");
  } catch {
    say("No connection to this scheduler.");
  } finally {
    fetching = false;
    if (again) {
      again = false;
      setTimeout(refresh, 500);
    }
  }
};

// A browser has few connections for each address: a page that nobody sees holds none.
const whileSeen = (open) => {
  let close = null;
  const look = () => {
    if (document.hidden && close) {
      close();
      close = null;
    } else if (!document.hidden && !close) {
      close = open();
    }
  };
  document.addEventListener("visibilitychange", look);
  addEventListener("pagehide", () => close?.());
  addEventListener("pageshow", (event) => {
    if (event.persisted) location.reload();
  });
  look();
};

if (main.dataset.live) {
  whileSeen(() => {
    const source = new EventSource(main.dataset.live);
    let first = true;
    let timer = 0;
    // What changed between the drawing of the page and the begin of the stream.
    source.addEventListener("begin", () => {
      timer = setTimeout(refresh, first ? 1000 : 0);
      first = false;
    });
    source.addEventListener("change", refresh);
    // Ages grow, and a stream may be refused.
    const tick = setInterval(() => Date.now() - drawn > 25000 && refresh(), 5000);
    source.addEventListener("error", () => {
      if (source.readyState === EventSource.CLOSED) refresh();
    });
    return () => {
      source.close();
      clearTimeout(timer);
      clearInterval(tick);
    };
  });
}

// What takes longer than the page, such as curves, comes afterwards.
for (const place of document.querySelectorAll("[data-load]")) {
  const load = async () => {
    const answer = await fetch(place.dataset.load, { headers: { "X-Part": "1" } });
    if (answer.ok) place.innerHTML = await answer.text();
    else if (!place.querySelector("svg")) place.textContent = "This data is temporarily unavailable.";
  };
  const quietly = () => load().catch(() => {});
  // A job that has ended prints nothing more, and other jobs may be the best now.
  document.addEventListener("fresh", ({ detail }) => {
    const before = place.dataset.load + place.dataset.every;
    const now = detail.getElementById(place.id)?.dataset ?? {};
    place.dataset.load = now.load ?? place.dataset.load;
    place.dataset.every = now.every ?? "";
    if (before !== place.dataset.load + place.dataset.every) quietly();
  });
  whileSeen(() => {
    quietly();
    const timer = setInterval(() => place.dataset.every && quietly(), 20000);
    return () => clearInterval(timer);
  });
}

document.addEventListener("submit", (event) => {
  const question = event.target.dataset.question;
  if (question && !confirm(question)) event.preventDefault();
  leaving = event.target.matches(".out");
});

// A job file from the disk goes into the text, where it can be mended.
const file = document.getElementById("file");
const text = document.getElementById("text");
if (file && text) {
  file.addEventListener("change", async () => {
    const chosen = file.files[0];
    if (!chosen) return;
    const most = Number(file.dataset.most);
    const large = chosen.size > most;
    file.setCustomValidity(large ? `${chosen.name} has ${chosen.size} bytes; a job file may have ${most}.` : "");
    file.reportValidity();
    if (large) return;
    text.value = await chosen.text();
    const name = document.querySelector("input[name=name]");
    if (!name.value) name.value = chosen.name.replace(/\.[^.]*$/, "").replace(/[^A-Za-z0-9_-]+/g, "-").slice(0, 64);
  });
  document.addEventListener("click", (event) => {
    const line = Number(event.target.dataset?.line);
    if (!line) return;
    event.preventDefault();
    const lines = text.value.split("\n");
    const from = lines.slice(0, line - 1).join("\n").length + (line > 1 ? 1 : 0);
    text.focus();
    text.setSelectionRange(from, from + lines[line - 1].length);
    text.scrollTop = ((line - 4) * text.scrollHeight) / Math.max(lines.length, 1);
  });
}

// On a narrow screen the list of pages is longer than the screen.
document.querySelector("nav [aria-current=page]")?.scrollIntoView({ block: "nearest", inline: "center" });

localise(document);
