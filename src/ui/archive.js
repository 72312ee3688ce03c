// What the web UI reads from a snapshot file itself.

/** Where a tar header has its modification time, in octal seconds. */
const [MTIME_START, MTIME_END] = [136, 147];

/**
 * When the server wrote the archive: the time of its first member. The server's checksums do
 * not cover it. Resolves to undefined if the file has no such time.
 * @param {Blob} file
 */
export async function timeOf(file) {
  const reader = file.stream().pipeThrough(new DecompressionStream("gzip")).getReader();
  let header = "";
  try {
    while (header.length < MTIME_END) {
      const { value } = await reader.read();
      if (!value) return undefined;
      header += String.fromCharCode(...value.subarray(0, MTIME_END));
    }
    await reader.cancel();
  } catch {
    return undefined;
  }
  const seconds = parseInt(header.slice(MTIME_START, MTIME_END), 8);
  return seconds > 0 ? new Date(1000 * seconds) : undefined;
}
