// The positions and sizes of peers in the diagram, chosen so that text keeps its size on every screen. Pure.

const WIDE = { width: 152, height: 102, padding: 12 };
const SMALL = { width: 98, height: 88, padding: 9 };
const GAP = 14; // between peers
const EDGE = 8;
const LINK_SPACE = 66; // the link between the two lowest peers must pass below the top one
const HEIGHT_STEP = 4;
const SMALL_BELOW = 520;
const FAR_MAX = { x: 260, y: 220 };
const WIDE_MAX = 6; // up to this many peers are drawn wide

/**
 * Peers on an ellipse in an area of the given size, the first one on top.
 * @param {number[]} ids
 * @param {number} width
 * @param {number} height of the area; it is increased if the peers do not fit
 * @returns {{height: number, needed: number, box: {width: number, height: number, padding: number}, at: Map<number, {x: number, y: number}>}}
 */
export function placed(ids, width, height) {
  const mayBeWide = width >= SMALL_BELOW && ids.length <= WIDE_MAX;
  const box = mayBeWide && height >= heightFor(ids.length, width, WIDE) ? WIDE : SMALL;
  const needed = heightFor(ids.length, width, SMALL);
  const tall = Math.max(height, needed);
  const points = onEllipse(ids.length, width, tall, box);
  return { height: tall, needed, box, at: new Map(ids.map((id, index) => [id, points[index]])) };
}

/** The middles of `count` boxes that use the whole area, up to `FAR_MAX`. */
function onEllipse(count, width, height, box) {
  if (count <= 1) return [{ x: width / 2, y: height / 2 }];
  const angles = Array.from({ length: count }, (_, at) => (2 * Math.PI * at) / count - Math.PI / 2);
  // With an odd number of peers the layout is not vertically symmetric, so centre it.
  const lowest = Math.max(...angles.map(Math.sin));
  const widest = Math.max(0.5, ...angles.map(Math.cos));
  const far = {
    x: Math.min(((width - box.width) / 2 - EDGE) / widest, FAR_MAX.x),
    y: Math.min((height - box.height - 2 * EDGE) / (1 + lowest), Math.max(FAR_MAX.y, (count * box.height) / 3)),
  };
  const middle = { x: width / 2, y: height / 2 + (far.y * (1 - lowest)) / 2 };
  return angles.map((angle) => ({ x: middle.x + far.x * Math.cos(angle), y: middle.y + far.y * Math.sin(angle) }));
}

/** The lowest area in which no two boxes touch. If there is none, each peer gets a row's height. */
function heightFor(count, width, box) {
  const enough = (box.height + GAP) * Math.max(2, count) + 2 * EDGE;
  const touch = (a, b) => a !== b && Math.abs(a.x - b.x) < box.width + GAP && Math.abs(a.y - b.y) < box.height + GAP;
  for (let height = box.height + LINK_SPACE + 2 * EDGE; height < enough; height += HEIGHT_STEP) {
    const points = onEllipse(count, width, height, box);
    if (!points.some((a) => points.some((b) => touch(a, b)))) return height;
  }
  return enough;
}
