// The site's search. Sphinx's own requires every word to match, so it finds nothing for most questions.
// This one scores each section with BM25, and lists each page once, with its best section.
// PAGES comes from ops/docgen/extension.py; Stemmer and stopwords come from Sphinx's language_data.js.
"use strict";

const HEADING_WEIGHT = 2; // Relative to a word that occurs once in a section of average length.
const TITLE_WEIGHT = 1;
const PAGE_WEIGHT = 0.5; // For a word that occurs only elsewhere on the page.
const RESULTS_MAX = 20;
const EXCERPT_LENGTH = 240;

const stemmer = new Stemmer();
const stems = new Map();

/** Returns the stems of a text. An identifier such as `tick_time_ms` counts as a whole and as its parts. */
function terms(text) {
  const words = (text.toLowerCase().match(/\w+/g) ?? []).flatMap((word) => [...new Set([word, ...word.split("_")])]);
  return words
    .filter((word) => word.length > 1 && !stopwords.has(word))
    .map((word) => stems.get(word) ?? stems.set(word, stemmer.stemWord(word)).get(word));
}

/** Returns the matching pages, best first, each with its best section. */
function search(query) {
  const wanted = [...new Set(terms(query))];
  const sections = PAGES.flatMap((page) =>
    page.sections.map((section) => ({ page, section, heading: terms(section.heading), body: terms(section.text) })),
  );
  const averageLength = sections.reduce((sum, each) => sum + each.body.length, 0) / sections.length;
  const scores = new Map();
  for (const term of wanted) {
    const matches = sections.filter((each) => each.heading.includes(term) || each.body.includes(term));
    const inTitleOf = new Map(matches.map(({ page }) => [page, terms(page.title).includes(term)]));
    const rarity = Math.log(1 + (sections.length - matches.length + 0.5) / (matches.length + 0.5));
    for (const each of sections.filter(({ page }) => inTitleOf.has(page))) {
      const count = each.body.filter((word) => word === term).length;
      const inBody = (2.2 * count) / (count + 1.2 * (0.5 + (0.5 * each.body.length) / averageLength));
      const inHeading = each.heading.includes(term) ? HEADING_WEIGHT : 0;
      const inTitle = inTitleOf.get(each.page) ? TITLE_WEIGHT : 0;
      const score = rarity * each.page.weight * (inBody + inHeading + inTitle || PAGE_WEIGHT);
      scores.set(each, (scores.get(each) ?? 0) + score);
    }
  }
  const best = new Map();
  for (const [{ page, section }] of [...scores].sort((a, b) => b[1] - a[1])) {
    if (!best.has(page)) best.set(page, section);
  }
  return [...best].slice(0, RESULTS_MAX);
}

/** Returns the part of a text that begins shortly before the first match of the query's longest matching word. */
function excerpt(text, query) {
  const positions = terms(query)
    .sort((a, b) => b.length - a.length)
    .map((term) => text.toLowerCase().indexOf(term));
  const start = text.lastIndexOf(" ", (positions.find((at) => at >= 0) ?? 0) - EXCERPT_LENGTH / 4) + 1;
  const end = start + EXCERPT_LENGTH;
  return (start > 0 ? "…" : "") + text.slice(start, end) + (end < text.length ? "…" : "");
}

function showResults(query) {
  const element = (tag, properties) => Object.assign(document.createElement(tag), properties);
  const results = search(query);
  for (const [page, section] of results) {
    const title = section.heading === page.title ? page.title : `${page.title} › ${section.heading}`;
    const item = document.getElementById("search-results").appendChild(element("li"));
    item.append(
      element("a", { href: `${page.url}#${section.anchor}`, textContent: title }),
      ` (${page.part})`,
      element("p", { className: "context", textContent: excerpt(section.text, query) }),
    );
  }
  document.querySelector('input[name="q"]').value = query;
  document.getElementById("search-summary").textContent = results.length
    ? `The best pages for “${query}”:`
    : "No page matches. Type a question or a few words into the search box.";
}

showResults(new URLSearchParams(location.search).get("q") ?? "");
