// The browser's end of connection.py. Events are numbered, and are sent again after a reconnection until
// the server confirms them. The page reloads only if the server no longer has it.
const PENDING_MAX = 1000;
// The socket refuses messages of 1 MB. Such an event would never be confirmed, and would block all later ones.
const EVENT_BYTES_MAX = 999_000;
const LOST_KEY = "hetertrain_unconfirmed";
let pending = [];
let numEvents = 0;

function warn(message) {
  Quasar.Notify.create({ message, type: "negative", position: "bottom-right", timeout: 0, closeBtn: "Dismiss" });
}

function confirmEvents(socket) {
  const emit = socket.emit.bind(socket);
  const send = ({ number, event }) =>
    emit("numbered_event", number, event, (handled) => {
      pending = pending.filter((each) => each.number > handled);
    });
  socket.emit = (name, ...values) => {
    if (name !== "event") return emit(name, ...values);
    if (pending.length >= PENDING_MAX) {
      warn("The control plane is not responding. Your last action has not been sent.");
    } else if (new Blob([JSON.stringify(values)]).size > EVENT_BYTES_MAX) {
      warn("What you entered is too long, and has not been sent.");
    } else {
      pending.push({ number: ++numEvents, event: values[0] });
      if (socket.connected) send(pending.at(-1));
    }
    return socket;
  };
  socket.on("connect", () => pending.forEach(send));
  // Otherwise NiceGUI holds early events in timers, which do not keep their order.
  window.did_handshake = true;
}

// This replaces NiceGUI's handler, which reloads the page after the second timeout.
function keepTrying(socket) {
  socket.off("connect_error").on("connect_error", ({ message }) => {
    if (message === "timeout") {
      socket.io.opts.transports = ["polling", "websocket"]; // A proxy may be blocking WebSockets.
    } else if (!socket.active) {
      console.log(`reloading because the server no longer has this page: ${message}`);
      if (pending.length) sessionStorage.setItem(LOST_KEY, "true");
      location.reload();
    }
  });
}

// The second click of a double click would repeat an action, or hit the button that has taken its place.
function ignoreRepeatedClick(event) {
  if (event.detail < 2 || !event.target.closest("button.button:not(.repeats)")) return;
  event.preventDefault();
  event.stopPropagation();
}

export default {
  async mounted() {
    await Vue.nextTick(); // The root component creates the socket, and is mounted last.
    const { socket, clientId } = window;
    confirmEvents(socket);
    keepTrying(socket);
    addEventListener("click", ignoreRepeatedClick, { capture: true });
    addEventListener("pagehide", () => socket.emit("leave", clientId));
    if (sessionStorage.getItem(LOST_KEY)) {
      sessionStorage.removeItem(LOST_KEY);
      warn("The page had to be reloaded. Your last action may not have been carried out.");
    }
  },
  render() {
    return null;
  },
};
