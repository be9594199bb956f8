// A table of what the server sends: each kind of cell is written in one place, as text and never as
// markup. On a phone each row is a heading, of its name and state, above labelled values.
import Menu from "/console/static/menu.js";
import { bytes, number, prose, seconds, time } from "/console/static/format.js";

const { h } = Vue;
const noted = (shown, { note }) => [shown, note ? h("span", { class: "note" }, prose(note)) : null];
// On a phone, a text of more characters than this gets a line of its own.
const SHORT = 24;
const CELLS = {
  text: prose,
  number,
  bytes,
  seconds,
  ago: (value) => (value === "now" ? value : time(value, true)),
  date: (value) => time(value),
  code: (value) => h("code", String(value)),
  link: (value) => noted(value.href ? h("a", { href: value.href }, value.text) : value.text, value),
  figure: (value) => noted(h("span", { class: ["value", value.tone && `value-${value.tone}`] }, value.text), value),
  pill: (value) => noted(h("span", { class: ["pill", `pill-${value.tone}`] }, value.text), value),
  labels: (value) => value.map((text) => h("span", { class: "label" }, text)),
  bar: (value) => noted([h("progress", { value: value.share, "aria-hidden": "true" }), ` ${value.text}`], value),
};

export default {
  props: {
    caption: String,
    columns: Array,
    rows: Array,
    chosen: { type: Array, default: () => [] },
    written: Number,
    selectable: Boolean,
    order: Object,
    actions: Array,
  },
  emits: ["choose", "sort", "act"],
  // What was ticked here since: it counts, whatever the server has heard of it by now.
  data() {
    return { ticked: {} };
  },
  watch: {
    written() {
      this.ticked = {};
    },
  },
  methods: {
    isChosen(key) {
      return this.ticked[key] ?? this.chosen.includes(key);
    },
    box(label, keys) {
      const checked = keys.length > 0 && keys.every(this.isChosen);
      const onChange = () => {
        for (const key of keys) this.ticked[key] = !checked;
        this.$emit("choose", { keys, is_chosen: !checked });
      };
      return h("input", { type: "checkbox", "aria-label": label, checked, onChange });
    },
    head({ label, kind, sort }) {
      if (!sort) return h("th", { scope: "col", class: `kind-${kind}` }, label);
      const isIt = this.order.sort === sort;
      const direction = this.order.descending ? "descending" : "ascending";
      const arrow = h("i", { class: "material-icons", "aria-hidden": "true" }, `arrow_${this.order.descending ? "down" : "up"}ward`);
      const sorter = h("button", { type: "button", class: "sorter", onClick: () => this.$emit("sort", sort) }, [label, isIt && arrow]);
      return h("th", { scope: "col", class: `kind-${kind}`, "aria-sort": isIt ? direction : "none" }, [sorter]);
    },
    cell({ label, kind, phone }, value, index) {
      const isAbsent = value === null || value === "" || value.length === 0;
      const isState = index > 0 && index === this.columns.findIndex((each) => each.kind === "pill");
      const isLong = !isAbsent && ["text", "code", "link"].includes(kind) && String(value.text ?? value).length > SHORT;
      const classes = [`kind-${kind}`, { "is-first": !index, "is-state": isState, "is-long": isLong, "is-absent": isAbsent, "is-wide": !phone }];
      return h("td", { class: classes, "data-label": label }, h("span", { class: "cell" }, isAbsent ? "–" : CELLS[kind](value)));
    },
    button(action, key) {
      const { label, rare } = this.actions[action];
      const onClick = () => this.$emit("act", { action, key });
      return h("button", { type: "button", class: ["button button-small", rare && "button-bad"], "aria-label": `${label}: ${key}`, onClick }, label);
    },
    buttons({ key, actions }) {
      const [often, rarely] = [false, true].map((rare) =>
        actions.filter((action) => Boolean(this.actions[action].rare) === rare).map((action) => this.button(action, key)),
      );
      return rarely.length ? [...often, h(Menu, { label: `More: ${key}` }, () => rarely)] : often;
    },
    row(row) {
      const cells = this.columns.map((column, index) => this.cell(column, row.cells[index], index));
      if (this.selectable) cells.unshift(h("td", { class: "kind-box" }, [this.box(row.key, [row.key])]));
      if (this.actions.length) cells.push(h("td", { class: "kind-actions" }, this.buttons(row)));
      return h("tr", { key: row.key }, cells);
    },
  },
  render() {
    const heads = this.columns.map(this.head);
    const keys = this.rows.map((row) => row.key);
    if (this.selectable) heads.unshift(h("th", { class: "kind-box" }, [this.box("all on this page", keys)]));
    if (this.actions.length) heads.push(h("th", { scope: "col" }, [h("span", { class: "unseen" }, "actions")]));
    return h("div", { class: "table-frame" }, [
      h("table", { class: "table" }, [
        h("caption", { class: "unseen" }, this.caption),
        h("thead", [h("tr", heads)]),
        h("tbody", this.rows.map(this.row)),
      ]),
    ]);
  },
};
