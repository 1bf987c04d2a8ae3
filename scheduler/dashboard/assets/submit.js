// Helps with New job: keeps what was typed, shows what a job will hold, loads a job file from the disk, and jumps to the line of an error.
"use strict";

(() => {
  const form = document.querySelector("form.new-job");
  const field = (name) => form.elements.namedItem(name);
  const many = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

  // Back and Reload fetch an empty form. The entry in the browser's history has the values, with the ID of the request, so that
  // sending them again creates no second job.
  const fields = [...form.elements].filter((it) => it.name && it.name !== "secret" && it.type !== "submit");
  for (const it of fields.filter((it) => it.name in (history.state ?? {}))) it[it.type === "checkbox" ? "checked" : "value"] = history.state[it.name];
  const keep = () => history.replaceState(Object.fromEntries(fields.map((it) => [it.name, it.type === "checkbox" ? it.checked : it.value])), "");
  keep();
  for (const event of ["change", "submit"]) form.addEventListener(event, keep);
  addEventListener("beforeunload", keep);

  const cost = document.getElementById("cost");
  const showCost = () => {
    const nodes = Number(field("nodes").value) || 1;
    const gpus = field("gpus").value;
    const cluster = [...document.querySelectorAll("#clusters option")].find((option, _, all) => all.length === 1 || option.value === field("cluster").value);
    const ofNode = Number(cluster?.dataset.gpus);
    const held = gpus === "" ? ofNode * nodes : Number(gpus) * nodes;
    const rate = held > 0 ? `, which costs ${many(held, "GPU-hour")} per hour` : "";
    cost.classList.toggle("whole", gpus === "");
    if (gpus === "") {
      const size = held > 0 ? `all ${many(held, "GPU")}` : "all GPUs";
      cost.textContent = `The job takes ${many(nodes, "whole node")} with ${size}${rate}. Enter a number of GPUs to share nodes with other jobs.`;
    } else {
      cost.textContent = `The job holds ${held > 0 ? many(held, "GPU") : "no GPUs"} on ${many(nodes, "node")}${rate}.`;
    }
  };
  if (cost) {
    form.addEventListener("input", showCost);
    showCost();
  }

  const file = document.getElementById("file");
  const text = document.getElementById("text");
  if (!file || !text) return;
  file.addEventListener("change", async () => {
    const chosen = file.files[0];
    if (!chosen) return;
    const most = Number(file.dataset.most);
    const large = chosen.size > most;
    file.setCustomValidity(large ? `${chosen.name} has ${chosen.size} bytes; a job file may have ${most}.` : "");
    file.reportValidity();
    if (large) return;
    text.value = await chosen.text();
    field("name").value ||= chosen.name.replace(/\.[^.]*$/, "").replace(/[^A-Za-z0-9_-]+/g, "-").slice(0, 64);
  });
  document.addEventListener("click", (event) => {
    const line = Number(event.target.dataset?.line);
    if (!line) return;
    event.preventDefault();
    const lines = text.value.split("\n");
    const from = lines.slice(0, line - 1).join("\n").length + (line > 1 ? 1 : 0);
    text.focus();
    text.setSelectionRange(from, from + (lines[line - 1]?.length ?? 0));
    text.scrollTop = ((line - 4) * text.scrollHeight) / Math.max(lines.length, 1);
  });
})();
