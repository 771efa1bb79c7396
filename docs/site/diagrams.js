// Draws the Mermaid diagrams in the colours of the theme with which the page was opened.

const isDark = ["ayu", "coal", "navy"].some((theme) => document.documentElement.classList.contains(theme));
mermaid.initialize({ startOnLoad: true, theme: isDark ? "dark" : "neutral" });
