// Helpers of the job and Compare pages: copy buttons, and what must survive a change of tab or a live update.
"use strict";

{
  document.addEventListener("click", async ({ target }) => {
    const source = document.getElementById(target.dataset?.copy);
    if (!source) return;
    try {
      await navigator.clipboard.writeText(source.textContent);
      target.textContent = "Copied";
    } catch {
      // Browsers offer the clipboard only over HTTPS and on loopback addresses.
      getSelection().selectAllChildren(source);
      target.textContent = document.execCommand("copy") ? "Copied" : "Selected";
    }
    setTimeout(() => (target.textContent = "Copy"), 1500);
  });

  // Tabs are pages of their own. The next one opens at the same scroll position.
  const panel = document.getElementById("panel");
  const key = `scroll ${location.pathname}`;
  const remember = () => sessionStorage.setItem(key, `${Date.now()} ${scrollY}`);
  panel?.addEventListener("click", remember);
  panel?.addEventListener("change", remember, true);
  const [time, position] = (sessionStorage.getItem(key) ?? "").split(" ").map(Number);
  if (panel && Date.now() - time < 5000 && !location.hash) scrollTo(0, position);

  // A live update keeps the selected jobs.
  document.addEventListener("fresh", ({ detail }) => {
    const selected = new Set([...document.querySelectorAll(".ranking :checked")].map((box) => box.value));
    for (const root of [document, detail]) {
      for (const box of root.querySelectorAll(".ranking [name=job]")) box.toggleAttribute("checked", selected.has(box.value));
    }
  });
}
