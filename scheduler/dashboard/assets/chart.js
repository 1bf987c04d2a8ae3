// Makes the server's charts interactive: values under the pointer, zoom, log scale, smoothing and hidden series. Labels are only ever
// written as text.
"use strict";

{
  const WIDTH = 1000;
  const HEIGHT = 200;
  const DAY = 86400;
  const TIME_STEPS = [1, 5, 15, 30, 60, 120, 300, 900, 1800, 3600, 7200, 10800, 21600, 43200, ...[1, 2, 7, 14, 30, 90].map((days) => days * DAY)];
  // The reader's settings by chart ID. They outlive a figure that a live update replaces.
  const views = new Map();
  const ready = new WeakSet();
  let focused = null;

  const fill = (element, attributes, children) => {
    for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
    element.append(...children);
    return element;
  };
  const html = (name, attributes, ...children) => fill(document.createElement(name), attributes, children);
  const svg = (name, attributes, ...children) => fill(document.createElementNS("http://www.w3.org/2000/svg", name), attributes, children);
  const clamp = (value, from, to) => Math.min(Math.max(value, from), to);
  const least = (items, measure) => items.reduce((best, item) => (best === undefined || measure(item) < measure(best) ? item : best), undefined);

  const share = ([from, to], value) => {
    const part = (value / 2 - from / 2) / (to / 2 - from / 2);
    return Number.isFinite(part) ? part : 0.5;
  };
  const roundStep = ([from, to], intervals) => {
    const wanted = (to - from) / intervals;
    const step = [1, 2, 5, 10].map((times) => times * 10 ** Math.floor(Math.log10(wanted))).find((step) => step >= wanted * 0.999);
    return step > 1e-300 && Number.isFinite(step) ? step : 0;
  };
  const multiples = ([from, to], step, shift = 0) => {
    const first = Math.ceil((from - shift) / step - 1e-9);
    return Array.from({ length: 40 }, (_, index) => (first + index) * step + shift).filter((value) => value <= to + step / 1e6);
  };
  const tickLabel = (value, step) => {
    const exponent = Math.floor(Math.log10(step) + 1e-9);
    if (Math.abs(value) < step / 2) return "0";
    if (exponent >= -5 && exponent < 3) return value.toFixed(Math.max(0, -exponent));
    if (exponent >= 3 && exponent < 9) return exponent < 6 ? `${Math.round(value / 1e3)}k` : `${Math.round(value / 1e6)}M`;
    return value.toExponential(clamp(Math.floor(Math.log10(Math.abs(value)) + 1e-9) - exponent, 0, 8));
  };
  const valueLabel = (value, digits = 5) => {
    if (Number.isInteger(value) && Math.abs(value) < 1e15) return value.toLocaleString("en-US");
    const rounded = Number(value.toPrecision(digits));
    return Math.abs(rounded) < 1e-5 || Math.abs(rounded) >= 1e15 ? rounded.toExponential() : rounded.toLocaleString("en-US", { maximumFractionDigits: 10 });
  };
  // Ticks are pairs of a value and a label.
  const linearTicks = (range, step) => (step ? multiples(range, step).map((value) => [value, tickLabel(value, step)]) : [[range[0], valueLabel(range[0])]]);
  const logTicks = (range, intervals) => {
    const decades = range[1] - range[0];
    if (decades < 1) {
      const plain = range.map((exponent) => 10 ** exponent);
      return linearTicks(plain, roundStep(plain, intervals)).map(([value, label]) => [Math.log10(value), label]);
    }
    const factors = decades * 3 <= intervals + 2 ? [1, 2, 5] : [1];
    return multiples([range[0] - 1, range[1]], Math.ceil(decades / intervals))
      .flatMap((exponent) => factors.map((factor) => [exponent + Math.log10(factor), tickLabel(factor * 10 ** exponent, 10 ** exponent)]))
      .filter(([value]) => value >= range[0] - 1e-9 && value <= range[1] + 1e-9);
  };
  const date = (seconds, options, isUtc) => new Date(seconds * 1000).toLocaleString(undefined, { ...options, hourCycle: "h23", timeZone: isUtc ? "UTC" : undefined });
  const timeTicks = (range, intervals, isUtc) => {
    const wanted = Math.max((range[1] - range[0]) / intervals, isUtc ? DAY : 1);
    const step = TIME_STEPS.find((step) => step >= wanted) ?? wanted;
    const shift = isUtc ? 0 : new Date(range[0] * 1000).getTimezoneOffset() * 60;
    const clock = { hour: "2-digit", minute: "2-digit", second: step < 60 ? "2-digit" : undefined };
    return multiples(range, step, shift).map((at) => [at, date(at, (at - shift) % DAY ? clock : { month: "short", day: "numeric" }, isUtc)]);
  };

  // An exponential moving average without bias towards zero at its start.
  const smoothed = (points, weight) => {
    let [sum, weights] = [0, 0];
    return points.map(([x, y]) => {
      if (y === null) return [x, y];
      sum = sum * weight + y * (1 - weight);
      weights = weights * weight + (1 - weight);
      return [x, sum / weights];
    });
  };

  class Chart {
    constructor(figure) {
      this.figure = figure;
      this.data = JSON.parse(figure.dataset.chart);
      if (!this.data.span.every(Number.isFinite)) return;
      if (!views.has(figure.id)) views.set(figure.id, { zoom: null, log: false, smoothing: 0, hidden: new Set() });
      this.view = views.get(figure.id);
      this.plot = figure.querySelector(".plot");
      this.tip = html("div", { class: "chart-tip", role: "status" });
      this.overlay = svg("g", {});
      // The position of the cursor in units of x, and the point that it selects.
      this.at = null;
      this.chosen = null;
      const help = "Arrow keys show values, plus and minus zoom, Escape resets.";
      fill(this.plot, { tabindex: 0, role: "application", "data-control": "plot", "aria-label": `${figure.getAttribute("aria-label")}. ${help}` }, [this.tip]);
      this.addLegend();
      this.addTools();
      this.listen();
      this.draw();
      const observer = new ResizeObserver(() => (figure.isConnected ? this.draw() : observer.disconnect()));
      observer.observe(figure);
      if (focused?.id === figure.id && document.activeElement === document.body) {
        figure.querySelector(`[data-control="${focused.control}"]`)?.focus({ preventScroll: true });
      }
    }

    addLegend() {
      this.figure.querySelectorAll(".chart-legend li").forEach((item, index) => {
        const { label } = this.data.series[index];
        const { hidden } = this.view;
        const button = html("button", { type: "button", "data-control": index, "aria-pressed": !hidden.has(label), title: "Show or hide" }, ...item.childNodes);
        button.addEventListener("click", () => {
          if (!hidden.delete(label)) hidden.add(label);
          button.setAttribute("aria-pressed", !hidden.has(label));
          this.draw();
        });
        const fade = (isOn) => {
          for (const { group, label: own } of this.shown) group.classList.toggle("faded", isOn && own !== label && !hidden.has(label));
        };
        button.addEventListener("pointerenter", (event) => fade(event.pointerType === "mouse"));
        button.addEventListener("pointerleave", () => fade(false));
        item.append(button);
      });
    }

    addTools() {
      const tools = html("div", { class: "chart-tools" });
      const button = (control, text, label, act) => {
        const made = html("button", { type: "button", "data-control": control, title: label, "aria-label": label }, text);
        made.addEventListener("click", act);
        return tools.appendChild(made);
      };
      if (this.data.unit === "metric" && this.data.kind === "lines") {
        const slider = html("input", { type: "range", min: 0, max: 0.99, step: 0.01, value: this.view.smoothing, "data-control": "smoothing" });
        slider.addEventListener("input", () => this.change({ smoothing: Number(slider.value) }));
        tools.append(html("label", {}, "Smoothing", slider));
      }
      if (this.data.unit === "metric") this.logButton = button("log", "Log", "Log scale", () => this.change({ log: !this.view.log }));
      button("in", "+", "Zoom in; you can also drag across the chart", () => this.zoomBy(0.5));
      this.resetButton = button("reset", "Reset", "Reset the zoom", () => this.change({ zoom: null }));
      this.figure.querySelector("figcaption").append(tools);
    }

    change(settings) {
      Object.assign(this.view, settings);
      this.draw();
    }

    zoomTo(from, to) {
      const [first, last] = this.data.span;
      if (to - from < (last - first) / 1e4) return;
      const start = clamp(from, first, last - (to - from));
      this.change({ zoom: to - from >= last - first ? null : [start, start + (to - from)] });
    }

    zoomBy(factor) {
      const half = ((this.across[1] - this.across[0]) * factor) / 2;
      const middle = this.at ?? (this.across[0] + this.across[1]) / 2;
      this.zoomTo(middle - half, middle + half);
    }

    // The visible series, whose points have the position `x` and `y` in units of the axes, and the values to show.
    layOut() {
      const { kind, logX, bar, series } = this.data;
      const { smoothing, hidden, log } = this.view;
      const scaled = (y) => (y === null || (log && y <= 0) ? null : log ? Math.log10(y) : y);
      const heights = new Map();
      const place = ([x, value], smooth) => {
        const base = kind === "bars" ? (heights.get(x) ?? 0) : 0;
        if (kind === "bars") heights.set(x, base + (value ?? 0));
        const middle = kind === "bars" ? x + bar / 2 : logX ? Math.log10(x) : x;
        return { x: middle, y: scaled(smooth === null ? null : base + smooth), raw: scaled(value), base, key: x, value, smooth };
      };
      return series
        .filter(({ label }) => !hidden.has(label))
        .map((one) => {
          const smooth = smoothing ? smoothed(one.points, smoothing) : one.points;
          return { ...one, points: one.points.map((point, index) => place(point, smooth[index][1])) };
        });
    }

    isVisible({ x, y }) {
      return y !== null && x >= this.across[0] && x <= this.across[1];
    }

    verticalAxis() {
      const { unit } = this.data;
      // A zoom between two points shows the line that joins them.
      const counts = (point, index, all) => this.isVisible(point) || (point.y !== null && all[index + 1]?.x > this.across[0] && all[index - 1]?.x < this.across[1]);
      const values = this.shown.flatMap(({ points }) => points.filter(counts)).map(({ y }) => y);
      let range = values.length ? [least(values, (y) => y), least(values, (y) => -y)] : [0, 1];
      if (unit !== "metric") range = [0, Math.max(range[1], unit === "percent" ? 100 : 1)];
      const intervals = clamp(Math.round(this.plot.clientHeight / 32), 4, 6);
      if (this.view.log) return [range, logTicks(range, intervals)];
      let step = roundStep(range, intervals);
      if (unit === "count" && range[1] > 2) step = Math.max(step, 1);
      const rounded = [Math.floor(range[0] / step + 1e-9) * step, Math.ceil(range[1] / step - 1e-9) * step];
      if (rounded.every(Number.isFinite)) range = rounded;
      return [range, linearTicks(range, step)];
    }

    horizontalTicks() {
      const { axis, names, logX, series } = this.data;
      const intervals = clamp(Math.round(this.plot.clientWidth / 65), 4, 10);
      if (axis === "categories") return names.map((name, index) => [index, name]).filter(([x]) => this.isVisible({ x, y: 0 }));
      if (axis !== "number") return timeTicks(this.across, intervals, axis === "days");
      if (logX) return logTicks(this.across, intervals);
      const isWhole = series.every(({ points }) => points.every(([x]) => Number.isInteger(x)));
      const step = roundStep(this.across, intervals);
      return linearTicks(this.across, isWhole && step ? Math.max(step, 1) : step);
    }

    x(value) {
      return clamp(WIDTH * share(this.across, value), -1e7, 1e7).toFixed(1);
    }

    y(value) {
      return clamp(HEIGHT * (1 - share(this.up, value)), -1e7, 1e7).toFixed(1);
    }

    marks({ points, filled }) {
      const path = (name, d) => svg("path", { class: name, d });
      const dots = (points) => points.map(({ x, y }) => path("dot", `M${this.x(x)} ${this.y(y)}h.01`));
      if (this.data.kind === "points") return dots(points.filter((point) => this.isVisible(point)));
      if (this.data.kind === "bars") {
        const half = 0.4 * this.data.bar;
        const bar = ({ x, y, base }) => `M${this.x(x - half)} ${this.y(base)}H${this.x(x + half)}V${this.y(y)}H${this.x(x - half)}Z`;
        return [path("bars", points.filter(({ y }) => y !== null).map(bar).join(""))];
      }
      const runs = (field) => {
        const all = [[]];
        for (const point of points) point[field] === null ? all.push([]) : all.at(-1).push(point);
        return all.filter((run) => run.length);
      };
      const line = (run, field) => run.map((point) => `${this.x(point.x)} ${this.y(point[field])}`).join("L");
      const lines = (field) => runs(field).map((run) => `M${line(run, field)}`).join("");
      const area = (run) => `M${this.x(run[0].x)} ${HEIGHT}L${line(run, "y")}L${this.x(run.at(-1).x)} ${HEIGHT}Z`;
      return [
        ...(filled ? [path("area", runs("y").map(area).join(""))] : []),
        ...(this.view.smoothing ? [path("raw", lines("raw"))] : []),
        path("line", lines("y")),
        ...dots(runs("y").filter((run) => run.every(({ x }) => x === run[0].x)).map((run) => run[0])),
      ];
    }

    draw() {
      const part = (name) => this.figure.querySelector(name);
      this.across = this.view.zoom ?? this.data.span;
      this.shown = this.layOut();
      const [up, ticks] = this.verticalAxis();
      this.up = up;
      const suffix = ["percent", "bytes"].includes(this.data.unit) ? ` ${this.data.suffix}` : "";
      const longest = Math.max(4, ...ticks.map(([, label]) => (label + suffix).length));
      this.figure.style.setProperty("--axis", `${longest}ch`);
      part(".up").replaceChildren(...ticks.map(([y, label]) => svg("text", { x: "100%", y: `${100 * (1 - share(up, y))}%` }, label + suffix)));
      const labels = this.horizontalTicks().map(([x, label]) => svg("text", { x: `${100 * share(this.across, x)}%`, y: "60%" }, label));
      part(".across").replaceChildren(...labels);
      for (const one of this.shown) one.group = svg("g", { class: one.tone }, ...this.marks(one));
      const grid = svg("path", { class: "grid", d: ticks.map(([y]) => `M0 ${this.y(y)}H${WIDTH}`).join("") });
      part(".plane").replaceChildren(grid, ...this.shown.map(({ group }) => group), this.overlay);
      this.logButton?.setAttribute("aria-pressed", this.view.log);
      this.resetButton.hidden = !this.view.zoom;
      this.hide();
    }

    hide() {
      this.overlay.replaceChildren();
      this.tip.replaceChildren();
      this.chosen = null;
      this.plot.classList.remove("leads");
    }

    visiblePoints() {
      return this.shown.flatMap((series) => series.points.filter((point) => this.isVisible(point)).map((point) => ({ series, ...point })));
    }

    // Selects the point nearest to a position in pixels. Lines and bars are selected by x first.
    pick(left, top) {
      const { clientWidth, clientHeight } = this.plot;
      const [dx, dy] = [({ x }) => share(this.across, x) * clientWidth - left, ({ y }) => (1 - share(this.up, y)) * clientHeight - top];
      const distance = (point) => Math.hypot(dx(point), dy(point));
      const point = least(this.visiblePoints(), this.data.kind === "points" ? distance : (it) => Math.abs(dx(it)) * 1e4 + Math.abs(dy(it)));
      this.show(point);
      this.plot.classList.toggle("leads", Boolean(point?.series.link) && distance(point) < 16);
    }

    heading(key) {
      const { axis, names } = this.data;
      if (axis === "categories") return names[key];
      if (axis === "number") return `${names[0]} ${valueLabel(key)}`;
      const timeStyle = axis === "days" ? undefined : this.data.span[1] - this.data.span[0] < 3600 ? "medium" : "short";
      return date(key, { dateStyle: "medium", timeStyle }, axis === "days");
    }

    show(chosen) {
      this.hide();
      if (!chosen) return;
      const { kind, suffix, unit } = this.data;
      this.chosen = chosen;
      this.at = chosen.x;
      // Another line may have no point at this x. Its nearest one counts, unless the line ends earlier or has a gap there.
      const beside = (series) => {
        if (series === chosen.series) return chosen;
        const point = least(series.points, ({ x }) => Math.abs(x - chosen.x));
        const covers = kind === "lines" && series.points[0]?.x <= chosen.x && series.points.at(-1).x >= chosen.x;
        return kind !== "points" && point && point.y !== null && (covers || point.x === chosen.x) ? { series, ...point } : null;
      };
      const points = this.shown.map(beside).filter(Boolean);
      const text = (value) => `${valueLabel(value, unit === "metric" ? 5 : 3)} ${suffix}`.trim();
      const row = ({ series, value, smooth }) => {
        const note = this.view.smoothing ? [` smoothed ${text(smooth)}`] : [];
        const mark = series === chosen.series && kind === "lines" && points.length > 1 ? "nearest" : "";
        return html("div", { class: `${series.tone} ${mark}` }, html("i", { class: "swatch" }), html("span", {}, series.label), html("b", {}, text(value)), ...note);
      };
      this.tip.append(html("div", { class: "quiet" }, html("span", {}, this.heading(chosen.key))), ...points.map(row));
      if (kind === "bars" && points.length > 1) {
        this.tip.append(html("div", {}, html("span", {}, "Total"), html("b", {}, text(points.reduce((sum, { value }) => sum + value, 0)))));
      }
      if (kind !== "points") this.overlay.append(svg("path", { class: "cursor", d: `M${this.x(chosen.x)} 0V${HEIGHT}` }));
      for (const { series, x, y } of kind === "bars" ? [] : points) {
        this.overlay.append(svg("path", { class: `marker ${series.tone} ${kind === "points" ? "large" : ""}`, d: `M${this.x(x)} ${this.y(y)}h.01` }));
      }
      const [width, own] = [this.plot.clientWidth, this.tip.offsetWidth];
      const left = share(this.across, chosen.x) * width;
      this.tip.style.left = `${clamp(left > width / 2 ? left - own - 14 : left + 14, -40, width - own)}px`;
    }

    // Moves the selection along x; `index` computes the new position from the old one.
    move(index) {
      const line = this.data.kind === "points" ? null : (this.chosen?.series ?? this.visiblePoints()[0]?.series);
      const points = this.visiblePoints().filter(({ series }) => !line || series === line);
      const stops = line ? [...new Map(points.map((point) => [point.x, point])).values()] : points.sort((a, b) => a.x - b.x);
      const now = stops.findIndex(({ series, x }) => series === this.chosen?.series && x === this.chosen.x);
      this.show(stops[clamp(index(now), 0, stops.length - 1)]);
    }

    switchSeries(by) {
      const next = this.shown[this.shown.indexOf(this.chosen?.series) + by];
      const point = least(this.visiblePoints().filter(({ series }) => series === next), ({ x }) => Math.abs(x - this.at));
      if (point) this.show(point);
    }

    listen() {
      const position = (event) => {
        const box = this.plot.getBoundingClientRect();
        return [clamp(event.clientX - box.left, 0, box.width), event.clientY - box.top];
      };
      const valueAt = (left) => this.across[0] + (left / this.plot.clientWidth) * (this.across[1] - this.across[0]);
      const follow = () => this.chosen?.series.link && location.assign(this.chosen.series.link);
      let press = null;
      this.plot.addEventListener("pointerdown", (event) => {
        if (event.button) return;
        press = { left: position(event)[0], before: this.chosen };
        this.plot.setPointerCapture(event.pointerId);
        this.pick(...position(event));
      });
      this.plot.addEventListener("pointermove", (event) => {
        const [left, top] = position(event);
        this.pick(left, top);
        if (!press || event.pointerType === "touch") return;
        this.overlay.append(svg("path", { class: "brush", d: `M${this.x(valueAt(press.left))} 0H${this.x(valueAt(left))}V${HEIGHT}H${this.x(valueAt(press.left))}Z` }));
      });
      this.plot.addEventListener("pointerup", (event) => {
        if (!press) return;
        const { left, before } = press;
        press = null;
        const ends = [left, position(event)[0]].sort((a, b) => a - b);
        if (ends[1] - ends[0] > 8) {
          if (event.pointerType !== "touch") this.zoomTo(...ends.map(valueAt));
        } else if (this.plot.classList.contains("leads") && before?.series === this.chosen.series) {
          // A finger shows the values with its first tap, and follows the link with its second.
          follow();
        }
      });
      this.plot.addEventListener("pointercancel", () => (press = null));
      this.plot.addEventListener("pointerleave", (event) => event.pointerType !== "touch" && this.hide());
      this.plot.addEventListener("blur", () => this.hide());
      this.plot.addEventListener("dblclick", () => this.change({ zoom: null }));
      this.plot.addEventListener("keydown", (event) => {
        const stride = event.shiftKey ? 10 : 1;
        const act = {
          ArrowLeft: () => this.move((now) => (now < 0 ? Infinity : now - stride)),
          ArrowRight: () => this.move((now) => now + stride),
          ArrowUp: () => this.switchSeries(-1),
          ArrowDown: () => this.switchSeries(1),
          Home: () => this.move(() => 0),
          End: () => this.move(() => Infinity),
          "+": () => this.zoomBy(0.5),
          "=": () => this.zoomBy(0.5),
          "-": () => this.zoomBy(2),
          Escape: () => this.change({ zoom: null }),
          Enter: follow,
        }[event.key];
        if (!act || event.ctrlKey || event.metaKey || event.altKey) return;
        event.preventDefault();
        act();
      });
    }
  }

  const enhance = () => {
    for (const figure of document.querySelectorAll("figure[data-chart]")) {
      if (ready.has(figure)) continue;
      ready.add(figure);
      new Chart(figure);
    }
  };
  document.addEventListener("focusin", ({ target }) => {
    focused = target.dataset?.control ? { id: target.closest("figure")?.id, control: target.dataset.control } : null;
  });
  document.addEventListener("pointerdown", ({ target }) => {
    if (!target.closest?.("figure[data-chart]")) focused = null;
  });
  const hasChart = (node) => node.matches?.("figure[data-chart]") || node.querySelector?.("figure[data-chart]");
  new MutationObserver((changes) => changes.some(({ addedNodes }) => [...addedNodes].some(hasChart)) && enhance()).observe(document.body, { childList: true, subtree: true });
  enhance();
}
