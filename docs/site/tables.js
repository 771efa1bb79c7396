// Lets a long name of a test or a file break after "_" or "/", so that it pushes no column out of view.

const NAME_LENGTH_MAX = 32;

for (const code of document.querySelectorAll("td code")) {
  if (code.textContent.length > NAME_LENGTH_MAX) {
    const parts = code.textContent.split(/(?<=[_/])/);
    code.replaceChildren(...parts.flatMap((part) => [part, document.createElement("wbr")]));
  }
}
