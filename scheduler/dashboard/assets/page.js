// Keeps an open page up to date, and helps with forms. Everything except the live log works without JavaScript.
"use strict";

const main = document.querySelector("main");
const lost = document.getElementById("lost");

// Converts UTC times to the reader's time zone. Ages also carry the exact time.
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

// Replaces the page's parts with those of a fresh copy, except a part that the user is working in.
const replace = (text) => {
  const fresh = new DOMParser().parseFromString(text, "text/html");
  localise(fresh);
  document.dispatchEvent(new CustomEvent("fresh", { detail: fresh }));
  showSchedulers(fresh.getElementById("schedulers")?.innerHTML);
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
  document.dispatchEvent(new CustomEvent("replaced"));
};

// Replaces the banner about missing schedulers, and returns whether it has changed.
const showSchedulers = (markup) => {
  const banner = document.getElementById("schedulers");
  const before = banner.textContent;
  const fresh = document.createElement("div");
  fresh.innerHTML = markup ?? banner.innerHTML;
  if (fresh.innerHTML !== banner.innerHTML) banner.innerHTML = fresh.innerHTML;
  return banner.textContent !== before;
};

// Says that the page is out of date, or with an empty text that it is not. Without a connection, offers the same page on the other schedulers.
let said = "";
const say = (text, isDisconnected = false) => {
  if (text === said) return;
  said = text;
  document.body.classList.toggle("disconnected", isDisconnected);
  lost.hidden = !text;
  lost.textContent = text && `${text} This page may be out of date. Retrying automatically.`;
  const others = isDisconnected ? [...document.querySelectorAll("#others a")] : [];
  if (others.length) lost.append(" Open it on:");
  for (const other of others) {
    const link = other.cloneNode(true);
    link.href = other.origin + location.pathname + location.search;
    lost.append(" ", link);
  }
};

// Asks this scheduler which schedulers respond. Scripts call this when one of their streams breaks.
let checking = false;
let signedOut = false;
const checkConnection = async () => {
  if (checking || leaving || signedOut || !lost) return;
  checking = true;
  try {
    const answer = await fetch("/ui/schedulers", { headers: { "X-Part": "1" }, signal: AbortSignal.timeout(5000) });
    signedOut = answer.status === 401;
    // A proxy responds like this for a scheduler that is down.
    if (answer.status === 502 || answer.status === 504) throw new Error(answer.statusText);
    const changed = answer.ok && showSchedulers(await answer.text());
    const reconnected = document.body.classList.contains("disconnected");
    if (reconnected) say("");
    if (main.dataset.live && (changed || said || reconnected || signedOut || answer.status === 403)) refresh();
  } catch {
    if (!leaving) say("No connection to this scheduler.", true);
  } finally {
    checking = false;
  }
};

let fetching = false;
let again = false;
let drawn = Date.now();
// Stop refreshing during a sign-out, or the refused refresh would replace its response.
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
    // The page then says that the user has signed out, or has lost access.
    if (answer.status === 401 || answer.status === 403) {
      location.reload();
      return;
    }
    if (answer.ok) replace(await answer.text());
    if (answer.status === 404) say("This resource no longer exists.");
    else if (answer.status === 502 || answer.status === 504) checkConnection();
    else say(answer.ok || answer.status === 400 ? "" : "The schedulers could not update this page.");
  } catch {
    checkConnection();
  } finally {
    fetching = false;
    if (again) {
      again = false;
      setTimeout(refresh, 500);
    }
  }
};

// Browsers allow few connections per host, so a hidden page closes its stream.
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

// A host that has lost power closes no stream, and the loss of another scheduler is no event.
if (lost) {
  whileSeen(() => {
    const timer = setInterval(checkConnection, 3000);
    return () => clearInterval(timer);
  });
}

if (main.dataset.live) {
  whileSeen(() => {
    const source = new EventSource(main.dataset.live);
    let first = true;
    let timer = 0;
    // Catch up on changes between the rendering of the page and the start of the stream.
    source.addEventListener("begin", () => {
      timer = setTimeout(refresh, first ? 1000 : 0);
      first = false;
    });
    source.addEventListener("change", refresh);
    // Ages grow, and a stream may be refused.
    const tick = setInterval(() => Date.now() - drawn > 25000 && refresh(), 5000);
    source.addEventListener("error", () => {
      checkConnection();
      if (source.readyState === EventSource.CLOSED) refresh();
    });
    return () => {
      source.close();
      clearTimeout(timer);
      clearInterval(tick);
    };
  });
}

// Slow parts, such as curves, are loaded after the page.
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

const posted = document.getElementById("posted");
if (posted) history.replaceState(null, "", posted.dataset.address);

// After a double click, the user must see the result of the first request.
let sent = 0;
document.addEventListener("submit", (event) => {
  const question = event.target.dataset.question;
  if (Date.now() - sent < 1000 || (question && !confirm(question))) return event.preventDefault();
  if (event.target.method === "post") sent = Date.now();
  leaving = event.target.matches(".out");
});

// The key `/` moves to the page's search field.
document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.altKey || event.target.matches("input, select, textarea")) return;
  const field = document.querySelector("form[role=search] input:not([type=hidden])");
  if (!field) return;
  event.preventDefault();
  field.focus();
  field.select();
});

// On a narrow screen the list of pages is wider than the screen. Only that list may scroll, not the page.
const currentPage = document.querySelector(".top nav [aria-current=page]");
if (currentPage) currentPage.parentElement.scrollLeft = currentPage.offsetLeft - (innerWidth - currentPage.offsetWidth) / 2;

localise(document);
