// Keeps the address of the page in step with what it shows, so that it can be shared and reloaded.
// Also shows progress after a link is followed, until the next page arrives.
const { classList } = document.documentElement;
addEventListener("beforeunload", () => classList.add("is-leaving"));
// The page stays if the user cancels the navigation, or returns to it from the browser's cache.
for (const event of ["pageshow", "pointerdown", "keydown"]) {
  addEventListener(event, () => classList.remove("is-leaving"));
}

export default {
  props: { query: String },
  watch: {
    query: {
      immediate: true,
      handler(query) {
        if (query === undefined) return;
        history.replaceState(history.state, "", location.pathname + (query ? `?${query}` : ""));
      },
    },
  },
  render() {
    return null;
  },
};
