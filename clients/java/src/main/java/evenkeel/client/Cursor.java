package evenkeel.client;

import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.SortedMap;
import java.util.TreeMap;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.jspecify.annotations.Nullable;

/**
 * Where a watch continues. Its text can be stored, and is the same in every client and the HTTP
 * API.
 */
public final class Cursor {
  private static final Pattern TEXT =
      Pattern.compile(
          "(?:(\\p{XDigit}{8}(?:-\\p{XDigit}{4}){3}-\\p{XDigit}{12})@)?([\\d:,]+)(?:~([\\d:,]+))?");

  final String cluster;
  final SortedMap<Integer, Long> positions;

  /** By partition, how many changes of the batch at its next position have been delivered. */
  final SortedMap<Integer, Long> inside;

  Cursor(String cluster, Map<Integer, Long> positions, Map<Integer, Long> inside) {
    this.cluster = cluster;
    this.positions = new TreeMap<>(positions);
    this.inside = new TreeMap<>(inside);
  }

  /**
   * Reads what {@link #toString} has written.
   *
   * @throws IllegalArgumentException if it is something else
   */
  public static Cursor parse(String text) {
    String complaint =
        "'" + text + "' is not a cursor; pass the one that a watch or a page returned";
    Matcher parts = TEXT.matcher(text.strip());
    if (!parts.matches()) {
      throw new IllegalArgumentException(complaint);
    }
    try {
      String cluster = Objects.requireNonNullElse(parts.group(1), "").toLowerCase(Locale.ROOT);
      return new Cursor(
          cluster,
          numbers(parts.group(2)),
          parts.group(3) == null ? Map.of() : numbers(parts.group(3)));
    } catch (NumberFormatException | IllegalStateException e) {
      throw new IllegalArgumentException(complaint, e);
    }
  }

  @Override
  public String toString() {
    return (cluster.isEmpty() ? "" : cluster + "@")
        + text(positions)
        + (inside.isEmpty() ? "" : "~" + text(inside));
  }

  @Override
  public boolean equals(@Nullable Object other) {
    return other instanceof Cursor cursor
        && cluster.equals(cursor.cluster)
        && positions.equals(cursor.positions)
        && inside.equals(cursor.inside);
  }

  @Override
  public int hashCode() {
    return Objects.hash(cluster, positions, inside);
  }

  private static Map<Integer, Long> numbers(String text) {
    return Stream.of(text.split(",", -1))
        .collect(
            Collectors.toMap(
                pair -> Integer.parseInt(pair.substring(0, Math.max(pair.indexOf(':'), 0))),
                pair -> Long.parseUnsignedLong(pair.substring(pair.indexOf(':') + 1))));
  }

  private static String text(Map<Integer, Long> numbers) {
    return numbers.entrySet().stream()
        .map(pair -> pair.getKey() + ":" + Long.toUnsignedString(pair.getValue()))
        .collect(Collectors.joining(","));
  }
}
