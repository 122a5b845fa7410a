package evenkeel.client;

import static java.util.Objects.requireNonNull;

import evenkeel.v3.RecordsOuterClass.WatchRequest;
import org.jspecify.annotations.Nullable;

/** An immutable description of the changes to watch. Without {@link #after}, a watch starts now. */
public final class Selector {
  final WatchRequest message;
  final @Nullable Cursor cursor;

  private Selector(WatchRequest message, @Nullable Cursor cursor) {
    this.message = message;
    this.cursor = cursor;
  }

  public static Selector prefix(Bytes prefix) {
    return new Selector(WatchRequest.newBuilder().setPrefix(prefix.data).build(), null);
  }

  public static Selector prefix(String prefix) {
    return prefix(Bytes.of(prefix));
  }

  /** Only this key, and none that it is a prefix of. */
  public static Selector key(Bytes key) {
    if (key.size() == 0) {
      throw new IllegalArgumentException(
          "the key is empty; to watch everything, select the empty prefix");
    }
    return new Selector(WatchRequest.newBuilder().setKey(key.data).build(), null);
  }

  public static Selector key(String key) {
    return key(Bytes.of(key));
  }

  /** Continues after a {@link Watch#cursor} or a {@link Page#cursor}. */
  public Selector after(Cursor cursor) {
    return new Selector(message, requireNonNull(cursor, "cursor"));
  }
}
