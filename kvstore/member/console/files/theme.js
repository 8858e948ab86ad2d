// Runs before the page is drawn, so that it does not flash in the other theme. "" follows the system.
(() => {
  try {
    document.documentElement.dataset.theme = localStorage.getItem("theme") || "";
  } catch {
    // storage is blocked, so use the system theme
  }
})();
