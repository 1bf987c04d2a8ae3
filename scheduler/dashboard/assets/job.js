// Renders a job's log like a terminal, and draws curves of its resource usage.
"use strict";

const MOST_LINES = 5000;
// Lines in which the cursor may still move: nested progress bars are a few lines high.
const LIVE_LINES = 60;
const MOST_COLUMNS = 4000;

// One screen of text without a bottom. It writes characters to the page only as text.
class Terminal {
  constructor(element) {
    this.element = element;
    this.lines = [];
    this.dirty = new Set();
    this.row = 0;
    this.column = 0;
    this.style = {};
    this.look = "";
    this.rest = "";
    this.newLine();
  }

  newLine() {
    const element = document.createElement("div");
    element.textContent = "\n";
    this.element.append(element);
    this.lines.push({ element, cells: [], looks: [] });
    if (this.lines.length > LIVE_LINES * 2) {
      this.draw();
      const old = this.lines.splice(0, this.lines.length - LIVE_LINES);
      this.row -= old.length;
    }
    while (this.element.childElementCount > MOST_LINES) this.element.firstElementChild.remove();
  }

  write(text) {
    text = this.rest + text;
    this.rest = "";
    for (let at = 0; at < text.length; ) {
      const code = text.charCodeAt(at);
      if (code === 27) {
        const end = this.escape(text, at);
        if (end < 0) {
          this.rest = text.slice(at, at + 256);
          break;
        }
        at = end;
      } else if (code === 10) {
        this.column = 0;
        this.down(1);
        at += 1;
      } else if (code === 13) {
        this.column = 0;
        at += 1;
      } else if (code === 8) {
        this.column = Math.max(0, this.column - 1);
        at += 1;
      } else if (code === 9) {
        do this.put(" ");
        while (this.column % 8);
        at += 1;
      } else if (code < 32 || code === 127) {
        at += 1;
      } else {
        const character = String.fromCodePoint(text.codePointAt(at));
        this.put(character);
        at += character.length;
      }
    }
    this.schedule();
  }

  put(character) {
    const line = this.lines[this.row];
    if (this.column >= MOST_COLUMNS) return;
    while (line.cells.length < this.column) {
      line.cells.push(" ");
      line.looks.push("");
    }
    line.cells[this.column] = character;
    line.looks[this.column] = this.look;
    this.column += 1;
    this.dirty.add(line);
  }

  down(count) {
    for (; count > 0; count -= 1) {
      this.row += 1;
      if (this.row === this.lines.length) this.newLine();
    }
  }

  // Returns where the text goes on behind the sequence; less than 0: it is cut off.
  escape(text, at) {
    const kind = text[at + 1];
    if (kind === undefined) return -1;
    if (kind === "]") {
      // A title or a link.
      const end = /\x07|\x1b\\/g;
      end.lastIndex = at;
      return end.exec(text) ? end.lastIndex : text.length - at > 4096 ? at + 2 : -1;
    }
    if (kind !== "[") return at + 2;
    let end = at + 2;
    while (end < text.length && text.charCodeAt(end) < 64) end += 1;
    if (end === text.length) return end - at > 200 ? at + 2 : -1;
    this.control(text[end], text.slice(at + 2, end));
    return end + 1;
  }

  control(verb, parameters) {
    const numbers = parameters.split(/[;:]/).map((number) => Number.parseInt(number, 10) || 0);
    const count = Math.min(Math.max(numbers[0], 1), 1000);
    const line = this.lines[this.row];
    if (verb === "m") this.colour(numbers);
    else if (verb === "A" || verb === "F") this.row = Math.max(0, this.row - count);
    else if (verb === "B" || verb === "E") this.down(count);
    else if (verb === "C") this.column += count;
    else if (verb === "D") this.column = Math.max(0, this.column - count);
    else if (verb === "G") this.column = count - 1;
    else if (verb === "K") {
      const [from, to] = [[this.column, Infinity], [0, this.column + 1], [0, Infinity]][numbers[0]] ?? [0, 0];
      if (to === Infinity) {
        line.cells.length = Math.min(line.cells.length, from);
        line.looks.length = line.cells.length;
      } else {
        line.cells.fill(" ", from, to);
      }
      this.dirty.add(line);
    }
    if (verb === "F" || verb === "E") this.column = 0;
  }

  colour(numbers) {
    const style = this.style;
    for (let at = 0; at < numbers.length; at += 1) {
      const number = numbers[at];
      if (number === 0) this.style = {};
      else if (number === 1) style.bold = true;
      else if (number === 2) style.dim = true;
      else if (number === 3) style.italic = true;
      else if (number === 4) style.underline = true;
      else if (number === 7) style.inverse = true;
      else if (number === 22) style.bold = style.dim = false;
      else if (number === 23) style.italic = false;
      else if (number === 24) style.underline = false;
      else if (number === 27) style.inverse = false;
      else if (number >= 30 && number <= 37) style.front = number - 30;
      else if (number >= 90 && number <= 97) style.front = number - 82;
      else if (number === 39) style.front = undefined;
      else if (number >= 40 && number <= 47) style.back = number - 40;
      else if (number >= 100 && number <= 107) style.back = number - 92;
      else if (number === 49) style.back = undefined;
      else if (number === 38 || number === 48) {
        const colour = numbers[at + 1] === 2 ? nearest(numbers.slice(at + 2, at + 5)) : indexed(numbers[at + 2]);
        if (number === 38) style.front = colour;
        else style.back = colour;
        at += numbers[at + 1] === 2 ? 4 : 2;
      }
      if (this.style !== style) return this.colourAfterReset(numbers.slice(at + 1));
    }
    this.look = Object.entries(style)
      .filter(([, value]) => value !== undefined && value !== false)
      .map(([name, value]) => (value === true ? name : `${name}${value}`))
      .join(" ");
  }

  colourAfterReset(numbers) {
    this.look = "";
    if (numbers.length) this.colour(numbers);
  }

  schedule() {
    if (this.scheduled) return;
    this.scheduled = true;
    requestAnimationFrame(() => {
      this.scheduled = false;
      this.draw();
    });
  }

  draw() {
    const stays = follow.checked;
    for (const line of this.dirty) {
      const spans = [];
      for (let from = 0; from < line.cells.length; ) {
        let to = from + 1;
        while (to < line.cells.length && line.looks[to] === line.looks[from]) to += 1;
        const text = line.cells.slice(from, to).join("");
        if (line.looks[from]) {
          const span = document.createElement("span");
          span.className = line.looks[from];
          span.textContent = text;
          spans.push(span);
        } else {
          spans.push(text);
        }
        from = to;
      }
      line.element.replaceChildren(...spans, "\n");
    }
    this.dirty.clear();
    if (stays) this.element.scrollTop = this.element.scrollHeight;
  }
}

// The nearest of the sixteen colours that the page has for light and dark.
const nearest = ([red = 0, green = 0, blue = 0]) => {
  const most = Math.max(red, green, blue);
  if (most < 64) return 0;
  const least = Math.min(red, green, blue);
  if (most - least < 32) return most > 192 ? 15 : most > 128 ? 7 : 8;
  const half = (most + least) / 2;
  return (red > half ? 1 : 0) + (green > half ? 2 : 0) + (blue > half ? 4 : 0) + (most > 192 ? 8 : 0);
};

const indexed = (number) => {
  if (number < 16) return number;
  if (number >= 232) return nearest(Array(3).fill((number - 232) * 10 + 8));
  const part = (divisor) => Math.floor((number - 16) / divisor) % 6;
  return nearest([part(36), part(6), part(1)].map((value) => (value ? value * 40 + 55 : 0)));
};

const follow = document.getElementById("log-follow");
const element = document.getElementById("terminal");
if (element) {
  const state = document.getElementById("log-state");
  const terminal = new Terminal(element);
  let offset = null;
  let ended = false;
  // Whoever scrolls up wants to read.
  element.addEventListener("wheel", (event) => {
    if (event.deltaY < 0) follow.checked = false;
  });
  element.addEventListener("keydown", (event) => {
    if (["PageUp", "ArrowUp", "Home"].includes(event.key)) follow.checked = false;
    if (event.key === "End") follow.checked = true;
  });
  follow.addEventListener("change", () => terminal.draw());
  // The job was queued again, and writes a new log.
  const attempt = (source) => new URL(source, location.href).searchParams.get("attempt");
  document.addEventListener("fresh", ({ detail }) => {
    const next = detail.getElementById("terminal")?.dataset.source;
    if (ended && next && attempt(next) !== attempt(element.dataset.source)) location.reload();
  });
  whileSeen(() => {
    if (ended) return () => {};
    const address = new URL(element.dataset.source, location.href);
    if (offset !== null) address.searchParams.set("from", offset);
    const source = new EventSource(address);
    let later = 0;
    source.addEventListener("message", (event) => {
      offset = event.lastEventId;
      state.textContent = "live";
      terminal.write(JSON.parse(event.data));
    });
    source.addEventListener("pause", (event) => {
      state.textContent = event.data;
    });
    source.addEventListener("end", () => {
      ended = true;
      state.textContent = "complete";
      source.close();
    });
    source.addEventListener("error", () => {
      if (source.readyState !== EventSource.CLOSED) return;
      state.textContent = "no connection";
      later = setTimeout(() => location.reload(), 10000);
    });
    return () => {
      source.close();
      clearTimeout(later);
    };
  });
}

// Curves: a line for each GPU, as long as the page is open. A reload keeps them.
const metrics = document.getElementById("metrics");
if (metrics) {
  const EVERY = 10000;
  const MOST = 360;
  const place = document.getElementById("curves");
  const key = `curves ${location.pathname}`;
  let known = {};
  try {
    known = JSON.parse(sessionStorage.getItem(key)) ?? {};
  } catch {
    // Curves begin anew.
  }
  const svg = (name, attributes) => {
    const made = document.createElementNS("http://www.w3.org/2000/svg", name);
    for (const [attribute, value] of Object.entries(attributes)) made.setAttribute(attribute, value);
    return made;
  };
  const size = (bytes) => `${(bytes / 2 ** 30).toFixed(1)} GiB`;
  const draw = (series) => {
    const rows = series.map((one) => {
      const all = known[one.label];
      // One point makes no line.
      const points = all.length > 1 ? all : [all[0], all[0]];
      const row = document.createElement("div");
      row.className = "curve";
      const label = document.createElement("span");
      label.textContent = one.label;
      const value = document.createElement("strong");
      value.textContent = one.cpus === undefined ? `${one.percent} %` : one.cpus.toFixed(1);
      const memory = document.createElement("span");
      memory.className = "quiet";
      memory.textContent = size(one.memory);
      const chart = svg("svg", { viewBox: "0 0 100 24", preserveAspectRatio: "none", "aria-hidden": "true" });
      const step = 100 / Math.max(points.length - 1, 11);
      const path = points.map((percent, index) => `${(index * step).toFixed(2)},${(23 - (22 * Math.min(percent, 100)) / 100).toFixed(2)}`);
      const last = (points.length - 1) * step;
      chart.append(svg("polygon", { points: `0,24 ${path.join(" ")} ${last},24` }), svg("polyline", { points: path.join(" ") }));
      row.append(label, chart, value, memory);
      return row;
    });
    place.replaceChildren(...rows);
  };
  const sample = async () => {
    const answer = await fetch(metrics.dataset.source, { headers: { "X-Part": "1" } });
    if (!answer.ok) return;
    const { series, problems } = await answer.json();
    for (const one of series) {
      const points = (known[one.label] ??= []);
      points.push(one.percent);
      if (points.length > MOST) points.splice(0, points.length - MOST);
    }
    if (series.length) draw(series);
    else place.textContent = problems[0] ?? "No usage data yet.";
    try {
      sessionStorage.setItem(key, JSON.stringify(known));
    } catch {
      // Full: the curves live as long as the page.
    }
  };
  whileSeen(() => {
    const quietly = () => sample().catch(() => {});
    quietly();
    const timer = setInterval(quietly, EVERY);
    return () => clearInterval(timer);
  });
}
