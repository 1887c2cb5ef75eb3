// Applies the saved theme. A classic script, so that it runs before the first paint and a dark page never
// flashes light.
(() => {
  const chosen = localStorage.getItem('tq.theme');
  if (chosen === 'light' || chosen === 'dark') document.documentElement.dataset['theme'] = chosen;
})();
