// The Log tab: follows a file, loads earlier and later parts, and shows the place of a search result. Needs terminal.js and page.js.
"use strict";

{
  // Lines that are kept while the view follows the end, and while the reader looks elsewhere.
  const LINES = { following: 5000, reading: 100000 };
  const [element, follow, state, earlier, later, range, download, form, matches] = [
    "terminal", "log-follow", "log-state", "log-earlier", "log-later", "log-range", "log-download", "log-search", "matches",
  ].map((id) => document.getElementById(id));
  const encoder = new TextEncoder();

  // The view shows the bytes from `start` to `end`. Without a `terminal` it is a window around a search result.
  let view = null;
  let disconnect = null;

  const size = (bytes) => {
    const power = Math.min(Math.floor(Math.log10(bytes) / 3), 4);
    return `${Number((bytes / 1000 ** power).toFixed(1))} ${["B", "kB", "MB", "GB", "TB"][power]}`;
  };
  const say = (text) => {
    state.textContent = text;
    state.hidden = !text;
    state.className = `tag ${text === "live" ? "good" : ["complete", "no output yet"].includes(text) ? "" : "warn"}`;
  };
  const update = () => {
    earlier.hidden = !view.start;
    later.hidden = Boolean(view.terminal) || view.isEnd;
    range.textContent = view.start ? `${size(view.start)} before this part` : view.hasEnded && !view.end ? "This file is empty." : "";
  };

  // The URL of a route for the current file.
  const address = (route, more) => {
    const url = new URL(element.dataset.source, location.href);
    url.pathname = url.pathname.replace(/follow$/, route);
    url.searchParams.delete("from");
    for (const [name, value] of Object.entries(more)) url.searchParams.set(name, value);
    return url;
  };
  const identity = (source) => ["file", "attempt", "output", "directory"].map((name) => new URL(source, location.href).searchParams.get(name)).join("\n");
  const setQuery = (values) => {
    const url = new URL(location.href);
    for (const [name, value] of Object.entries(values)) value === null ? url.searchParams.delete(name) : url.searchParams.set(name, value);
    return url;
  };
  const get = async (url) => {
    const answer = await fetch(url, { headers: { "X-Part": "1" } });
    if (!answer.ok) throw new Error(answer.statusText);
    return answer;
  };
  // Keeps this file on the page when the job starts another attempt or writes to another stream.
  const pin = (more = {}) => history.replaceState(null, "", setQuery({ ...Object.fromEntries(address("", {}).searchParams), tab: "log", ...more }));

  const isAtEnd = () => element.scrollHeight - element.scrollTop - element.clientHeight < 2;
  let lastTop = 0;
  const noticeScrolling = () => {
    if (view?.terminal && element.scrollTop !== lastTop) {
      if (isAtEnd()) follow.checked = true;
      else if (element.scrollTop < lastTop) follow.checked = false;
    }
    lastTop = element.scrollTop;
  };

  // Old lines are removed up to one whose offset is known, so that they can be loaded again.
  const trim = () => {
    const excess = element.childElementCount - (follow.checked ? LINES.following : LINES.reading);
    if (excess <= 0) return;
    const old = [...element.children].slice(0, excess);
    const first = old.findLastIndex((line) => line.dataset.offset);
    if (first < 0) return;
    view.start = Number(old[first].dataset.offset);
    for (const line of old.slice(0, first)) line.remove();
  };
  let frame = 0;
  const schedule = () => {
    frame ||= requestAnimationFrame(() => {
      frame = 0;
      if (!view.terminal) return;
      noticeScrolling();
      view.terminal.draw();
      trim();
      if (follow.checked) element.scrollTop = element.scrollHeight;
      lastTop = element.scrollTop;
      update();
    });
  };

  const receive = (text, end) => {
    view.terminal.write(text);
    view.end = end;
    const lastBreak = text.lastIndexOf("\n");
    if (lastBreak >= 0) element.lastElementChild.dataset.offset ??= end - encoder.encode(text.slice(lastBreak + 1)).length;
    schedule();
  };

  const connect = () => {
    disconnect?.();
    if (!view?.terminal || view.hasEnded || document.hidden) return;
    const source = new EventSource(address("follow", { from: view.end, align: view.end === view.start ? "1" : "" }));
    // The server closes the stream after a pause, which is no loss of the connection.
    let isPaused = false;
    let timer = 0;
    disconnect = () => {
      source.close();
      clearTimeout(timer);
    };
    source.addEventListener("ready", () => say("live"));
    source.addEventListener("start", ({ data }) => (view.start = view.end = Number(data)));
    source.addEventListener("message", ({ data, lastEventId }) => receive(JSON.parse(data), Number(lastEventId)));
    source.addEventListener("pause", ({ data }) => {
      isPaused = true;
      say(data);
    });
    source.addEventListener("end", ({ data }) => {
      view.hasEnded = true;
      say(data === "copy" ? "copy on the share, may lack the end" : "complete");
      source.close();
      schedule();
    });
    source.addEventListener("error", () => {
      if (!isPaused) {
        say("reconnecting");
        checkConnection();
      }
      isPaused = false;
      if (source.readyState === EventSource.CLOSED) timer = setTimeout(connect, 3000);
    });
  };

  const showEnd = () => {
    const from = Number(new URL(element.dataset.source, location.href).searchParams.get("from"));
    element.replaceChildren();
    lastTop = 0;
    view = { start: from, end: from, terminal: new Terminal(element) };
    follow.checked = true;
    say("");
    update();
    connect();
  };

  // A part of the file, with its lines as elements.
  const load = async (edge) => {
    const part = await (await get(address("text", edge))).json();
    const holder = document.createDocumentFragment();
    const terminal = new Terminal(holder);
    terminal.write(part.text.replace(/\n$/, ""));
    terminal.draw();
    holder.firstElementChild.dataset.offset = part.from;
    return { ...part, lines: part.text ? holder : document.createDocumentFragment() };
  };
  const extend = (button, edge, insert) => {
    let isLoading = false;
    button.addEventListener("click", async () => {
      if (isLoading) return;
      isLoading = true;
      follow.checked = false;
      pin();
      const [own, wanted] = [view, edge()];
      try {
        const part = await load(wanted);
        if (view === own && JSON.stringify(edge()) === JSON.stringify(wanted)) insert(part);
        update();
      } catch {
        range.textContent = "This part could not be loaded. Try again.";
      }
      isLoading = false;
    });
  };
  const scrollToLine = (line, part) => (lastTop = element.scrollTop = (line?.offsetTop ?? 0) - element.clientHeight * part);
  extend(earlier, () => ({ to: view.start }), (part) => {
    const first = element.firstElementChild;
    view.start = part.from;
    element.prepend(part.lines);
    scrollToLine(first, 0.8);
  });
  extend(later, () => ({ from: view.end }), (part) => {
    const last = element.lastElementChild;
    Object.assign(view, { end: part.to, isEnd: part.isEnd });
    element.append(part.lines);
    scrollToLine(last, 0.2);
  });

  const showPlace = async (at) => {
    disconnect?.();
    const own = (view = { start: 0, end: 0, isEnd: true });
    follow.checked = false;
    say("");
    try {
      const [before, after] = await Promise.all([load({ to: at }), load({ from: at })]);
      if (view !== own) return;
      const line = after.lines.firstElementChild;
      line?.classList.add("found");
      element.replaceChildren(before.lines, after.lines);
      Object.assign(view, { start: before.from, end: after.to, isEnd: after.isEnd });
      scrollToLine(line, 0.3);
      update();
    } catch {
      range.textContent = "This part could not be loaded. Try again.";
    }
  };

  let searches = 0;
  const search = async (url) => {
    const own = (searches += 1);
    matches.replaceChildren(Object.assign(document.createElement("p"), { className: "matches-summary quiet", textContent: "Searching…" }));
    const markup = await get(url).then((answer) => answer.text(), () => null);
    if (own !== searches) return;
    if (markup === null) matches.firstChild.textContent = "The search failed. Try again.";
    else matches.innerHTML = markup;
  };
  const searchFromStart = () => {
    const { q, all } = form.elements;
    const values = { q: q.value, all: all.checked ? "1" : "" };
    searches += 1;
    if (q.value) search(address("search", values));
    else matches.replaceChildren();
    return values;
  };
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    pin(searchFromStart());
  });
  matches.addEventListener("click", (event) => {
    if (event.target.dataset.continue) search(event.target.dataset.continue);
    const link = event.target.closest("a");
    if (!link || event.ctrlKey || event.metaKey || identity(link.href) !== identity(element.dataset.source)) return;
    event.preventDefault();
    matches.querySelector("[aria-current]")?.removeAttribute("aria-current");
    link.setAttribute("aria-current", "true");
    history.replaceState(null, "", link.href);
    showPlace(new URL(link.href).searchParams.get("at"));
  });

  element.addEventListener("scroll", noticeScrolling);
  const resume = () => {
    follow.checked = true;
    if (view.terminal) return schedule();
    history.replaceState(null, "", setQuery({ at: null }));
    showEnd();
  };
  follow.addEventListener("change", () => follow.checked && resume());
  element.addEventListener("keydown", ({ key }) => key === "End" && resume());
  document.getElementById("log-choice").addEventListener("change", ({ target }) => location.assign(setQuery({ [target.name]: target.value, at: null })));

  // A scheduler that cannot list an attempt's files, such as during an election, names none. That is no reason to leave the current file.
  const isUnlisted = (source) => {
    const [next, current] = [source, element.dataset.source].map((it) => new URL(it, location.href).searchParams);
    return !next.has("file") && next.get("attempt") === current.get("attempt");
  };
  // The job may have started, or started again, or written its first output to another stream.
  document.addEventListener("fresh", ({ detail }) => {
    const next = detail.getElementById("terminal")?.dataset.source;
    if (!next || (element.dataset.source && isUnlisted(next))) return;
    const isSame = element.dataset.source && identity(next) === identity(element.dataset.source);
    if (!isSame && view && !follow.checked) {
      // The reader is busy with this file, so the controls must continue to describe it.
      pin();
      detail.getElementById("log-choice").remove();
      return;
    }
    element.dataset.source = next;
    for (const name of ["href", "download"]) download.setAttribute(name, detail.getElementById(download.id).getAttribute(name));
    if (!isSame) showEnd();
  });

  if (element.dataset.source) {
    const at = new URL(location.href).searchParams.get("at");
    if (/^\d+$/.test(at)) showPlace(at);
    else showEnd();
    searchFromStart();
  }
  let isFirst = !document.hidden;
  whileSeen(() => {
    if (!isFirst) connect();
    isFirst = false;
    // Output is no change of the job, so no event tells that another stream has some.
    const timer = setInterval(() => view?.terminal && !view.end && !view.hasEnded && refresh(), 4000);
    return () => {
      disconnect?.();
      clearInterval(timer);
    };
  });
}
