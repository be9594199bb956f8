// Text to be used elsewhere: a button copies it, or selects it where the browser does not allow that.

export default {
  props: { text: String, label: String },
  data() {
    return { said: "" };
  },
  methods: {
    async copy() {
      try {
        await navigator.clipboard.writeText(this.text);
        this.said = "Copied";
      } catch {
        getSelection().selectAllChildren(this.$refs.text);
        this.said = "Press Ctrl+C";
      }
      clearTimeout(this.timer);
      this.timer = setTimeout(() => (this.said = ""), 4000);
    },
  },
  unmounted() {
    clearTimeout(this.timer);
  },
  render() {
    const { h } = Vue;
    const button = { type: "button", class: "button button-small", "aria-label": `Copy: ${this.label}`, onClick: this.copy };
    // A browser would break a line after the dashes of a flag.
    const parts = this.text.split(/(?<= )(--[a-z-]{0,24})/).map((part, index) => (index % 2 ? h("span", { class: "unbroken" }, part) : part));
    return h("div", { class: "stack" }, [
      h("div", { class: "row" }, [
        h("strong", this.label),
        h("span", { class: "row row-end" }, [h("span", { class: "note", role: "status" }, this.said), h("button", button, "Copy")]),
      ]),
      h("pre", { ref: "text" }, parts),
    ]);
  },
};
