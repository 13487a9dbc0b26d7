// Obtains the admin token from the URL, session storage or a prompt, and verifies it before use.
import { el } from "../views/dom.js";

const KEPT_AS = `token of ${location.pathname}`; // A proxy may serve several ensembles on one origin.
const TRIED_AT = "commands/ruok"; // returns 401 for a wrong token

/**
 * A token that this admin port accepts; waits until there is one.
 * @returns {Promise<string>}
 */
export async function tokenFor() {
  const given = new URLSearchParams(location.hash.slice(1)).get("token");
  if (given !== null) hide();
  let token = given ?? sessionStorage.getItem(KEPT_AS) ?? "";
  let wrong = false;
  while (!token || !(await isTaken(token))) {
    wrong = wrong || token !== "";
    token = await asked(wrong);
    wrong = true;
  }
  sessionStorage.setItem(KEPT_AS, token);
  return token;
}

/** Keep the secret off the screen and out of screenshots. */
function hide() {
  window.history.replaceState(null, "", location.pathname);
}

async function isTaken(token) {
  try {
    return (await fetch(TRIED_AT, { headers: { Authorization: `Bearer ${token}` } })).status !== 401;
  } catch {
    return true; // no peer is up to check it; the event streams reconnect until one is
  }
}

function asked(wrong) {
  const { promise, resolve } = Promise.withResolvers();
  const field = el("input", { type: "password", id: "token", autocomplete: "off", required: true, pattern: "[A-Za-z0-9._~\\-]+" });
  const form = el("form", { method: "dialog" },
    el("h2", {}, "These peers require a token"),
    wrong ? el("p", { class: "problem", role: "alert" }, "That token was rejected.") : null,
    el("p", {}, el("label", { for: "token" }, "The admin token of the ensemble")),
    el("div", { class: "row" }, field, el("button", { class: "main" }, "Open")));
  const dialog = el("dialog", { "aria-label": "Token" }, form);
  dialog.addEventListener("cancel", (event) => event.preventDefault());
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    dialog.remove();
    resolve(field.value);
  });
  document.body.append(dialog);
  dialog.showModal();
  return promise;
}
