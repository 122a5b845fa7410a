package evenkeel.client;

import evenkeel.v1.RecordsOuterClass;
import java.util.HexFormat;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.jspecify.annotations.Nullable;

/**
 * Names one write of a record. Unlike a version, it never repeats for a key. It is opaque, and has
 * no order.
 */
public final class Revision {
  private static final Pattern TEXT = Pattern.compile("(\\p{XDigit}{32})-(\\d{1,20})");

  final RecordsOuterClass.Revision message;

  Revision(RecordsOuterClass.Revision message) {
    this.message = message;
  }

  /**
   * Reads what {@link #toString} has written.
   *
   * @throws IllegalArgumentException if it is something else
   */
  public static Revision parse(String text) {
    Matcher parts = TEXT.matcher(text);
    if (!parts.matches()) {
      throw new IllegalArgumentException(
          "'" + text + "' is not a revision; pass the one that a record has");
    }
    return new Revision(
        RecordsOuterClass.Revision.newBuilder()
            .setClusterHigh(HexFormat.fromHexDigitsToLong(text, 0, 16))
            .setClusterLow(HexFormat.fromHexDigitsToLong(text, 16, 32))
            .setPosition(Long.parseUnsignedLong(parts.group(2)))
            .build());
  }

  /** The same text as in the CLI and the HTTP API. */
  @Override
  public String toString() {
    return String.format("%016x%016x-", message.getClusterHigh(), message.getClusterLow())
        + Long.toUnsignedString(message.getPosition());
  }

  @Override
  public boolean equals(@Nullable Object other) {
    return other instanceof Revision revision && message.equals(revision.message);
  }

  @Override
  public int hashCode() {
    return message.hashCode();
  }
}
