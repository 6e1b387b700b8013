// Plots rates and backlog from the totals that the page has seen since it was opened.
import { html, useEffect, useRef } from "./ui.js";
import { number } from "./words.js";

const SAMPLES_MAX = 300;
const HEIGHT = 150;
const SPAN_SECONDS_MIN = 60;

/** Returns samples of `{at, sent, delivered, waiting}`. Answers with missing shards are left out, as their totals would jump. */
export function useSamples(answer, totals) {
  const kept = useRef({ samples: [] }).current;
  if (answer.at !== kept.at && !answer.shards_missing.length) {
    const rate = (field) => (kept.totals ? Math.max(0, (1000 * (totals[field] - kept.totals[field])) / (answer.at - kept.at)) : null);
    const sample = { at: answer.at / 1000, sent: rate("enqueued_total"), delivered: rate("acked_total"), waiting: Number(totals.messages) };
    Object.assign(kept, { at: answer.at, totals, samples: [...kept.samples.slice(-SAMPLES_MAX), sample] });
  }
  return kept.samples;
}

export function latest(samples, field) {
  const value = samples.at(-1)?.[field] ?? null;
  return value === null ? "…" : number(value);
}

function options(fields) {
  const colour = (name) => () => getComputedStyle(document.body).getPropertyValue(`--${name}`);
  const axis = { stroke: colour("muted"), grid: { stroke: colour("line"), width: 1 }, ticks: { show: false } };
  const clock = (at) => new Date(at * 1000).toISOString().slice(11, 19);
  return {
    width: 100,
    height: HEIGHT,
    padding: [8, 28, 0, 0],
    legend: { show: false },
    cursor: { show: false },
    scales: {
      x: { range: ({ data: [times] }) => [Math.min(times[0], times.at(-1) - SPAN_SECONDS_MIN), times.at(-1)] },
      y: { range: (_, low, high) => [0, Math.max(4, high * 1.1)] },
    },
    axes: [
      { ...axis, size: 26, space: 90, values: (_, ticks) => ticks.map(clock) },
      { ...axis, size: 46, values: (_, ticks) => ticks.map((value) => value.toLocaleString("en-US", { notation: "compact" })) },
    ],
    series: [{}, ...fields.map((field, i) => ({ stroke: colour(i ? "good" : "accent"), width: 2, dash: i ? [8, 4] : [] }))],
  };
}

function Plot({ title, samples, fields }) {
  const box = useRef();
  const plot = useRef();
  useEffect(() => {
    plot.current = new uPlot(options(fields), null, box.current);
    const resizing = new ResizeObserver(([{ contentRect }]) => plot.current.setSize({ width: contentRect.width, height: HEIGHT }));
    resizing.observe(box.current);
    return () => {
      resizing.disconnect();
      plot.current.destroy();
    };
  }, []);
  useEffect(() => plot.current.setData(["at", ...fields].map((field) => samples.map((one) => one[field]))), [samples]);
  return html`
    <figure>
      <figcaption>${title} ${fields.length > 1 && fields.map((field) => html`<span class="legend">${field}</span>`)}</figcaption>
      <div ref=${box} role="img" aria-label=${fields.map((field) => `${field}: ${latest(samples, field)}`).join(", ")}></div>
    </figure>`;
}

export const plots = (samples) => html`
  <div class="plots">
    <${Plot} title="Per second" samples=${samples} fields=${["sent", "delivered"]} />
    <${Plot} title="Waiting" samples=${samples} fields=${["waiting"]} />
  </div>`;
