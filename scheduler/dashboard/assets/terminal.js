// Renders text like a terminal, with colours and progress bars. Each line is one element.
"use strict";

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

  // Returns where the text continues after the sequence; less than 0: it is cut off.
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

  draw() {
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
