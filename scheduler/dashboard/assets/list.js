// Selection in the job list: counts it, and keeps it while the list is updated.
"use strict";

(() => {
  const list = document.getElementById("list");
  // Jobs by the name of their checkbox. A selected row stays selected when it moves off the page.
  const selected = new Map();
  let everything = false;
  let anchor = null;
  let focused = null;

  const rows = () => [...list.querySelectorAll("tbody input[type=checkbox]")];
  const jobs = (count) => `${count.toLocaleString("en")} ${count === 1 ? "job" : "jobs"}`;
  const total = () =>
    everything
      ? Number(list.querySelector("[name=all]").dataset.jobs)
      : [...selected.values()].reduce((sum, count) => sum + count, 0);
  const select = (box, checked) => (checked ? selected.set(box.name, Number(box.dataset.jobs)) : selected.delete(box.name));

  const draw = () => {
    const form = list.querySelector("#bulk");
    if (!form) return;
    const boxes = rows();
    for (const box of boxes) {
      if (selected.has(box.name)) select(box, true);
      box.checked = everything || selected.has(box.name);
    }
    const checked = boxes.filter((box) => box.checked).length;
    const head = form.querySelector("#all");
    head.checked = checked === boxes.length;
    head.indeterminate = checked > 0 && checked < boxes.length;
    form.querySelector("[name=all]").checked = everything;
    const count = total();
    const elsewhere = everything ? 0 : selected.size - checked;
    if (count > 0) {
      form.querySelector("#selected").textContent = `${jobs(count)} selected${elsewhere > 0 ? ` (${elsewhere} no longer on this page)` : ""}`;
    } else {
      form.querySelector("#selected").textContent = "Select jobs to act on them";
    }
    form.classList.toggle("chosen", count > 0);
    for (const button of form.querySelectorAll(".toolbar button")) button.disabled = count === 0;
  };

  list.addEventListener("click", (event) => {
    const box = event.target;
    if (box.type !== "checkbox") return;
    const boxes = rows();
    if (box.name === "all" || box.id === "all") {
      everything = box.name === "all" && box.checked;
      selected.clear();
      if (box.id === "all") for (const row of boxes) select(row, box.checked);
    } else {
      if (everything) for (const row of boxes) select(row, true);
      everything = false;
      // Shift extends the selection from the previous click.
      const here = boxes.indexOf(box);
      const there = event.shiftKey ? boxes.findIndex((row) => row.name === anchor) : -1;
      const range = there < 0 ? [box] : boxes.slice(Math.min(here, there), Math.max(here, there) + 1);
      for (const row of range) select(row, box.checked);
      anchor = box.name;
    }
    draw();
  });

  list.addEventListener("click", (event) => {
    const leaves = selected.size > 0 && event.target.matches(".pages a");
    if (leaves && !confirm(`Another page starts without your selection of ${jobs(total())}. Go there?`)) event.preventDefault();
  });
  list.addEventListener("formdata", ({ formData }) => {
    for (const name of selected.keys()) formData.set(name, "1");
  }, true);

  // A part with a focused field is not updated, so a checkbox gives up the focus for that moment.
  let scrolled = 0;
  document.addEventListener("fresh", () => {
    const active = document.activeElement;
    focused = list.contains(active) && active.type === "checkbox" ? active.name || active.id : null;
    if (focused) active.blur();
    scrolled = list.querySelector(".scroll")?.scrollLeft ?? 0;
  });
  document.addEventListener("replaced", () => {
    draw();
    list.querySelector(".scroll")?.scrollTo(scrolled, 0);
    const boxes = [...list.querySelectorAll("input[type=checkbox]")];
    if (focused) boxes.find((box) => (box.name || box.id) === focused)?.focus({ preventScroll: true });
  });

  // The browser restores checkboxes after Back.
  addEventListener("pageshow", () => {
    for (const box of rows()) if (box.checked) select(box, true);
    draw();
  });
})();
