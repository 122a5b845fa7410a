package evenkeel.client;

import com.google.protobuf.ByteString;
import org.jspecify.annotations.Nullable;

/** An immutable key or value. It sorts as keys do, by unsigned bytes. */
public final class Bytes implements Comparable<Bytes> {
  public static final Bytes EMPTY = new Bytes(ByteString.EMPTY);

  final ByteString data;

  Bytes(ByteString data) {
    this.data = data;
  }

  /**
   * Encodes text as UTF-8.
   *
   * @throws IllegalArgumentException if it has half of a surrogate pair, which would be stored as
   *     {@code ?}
   */
  public static Bytes of(String text) {
    for (int at = 0; at < text.length(); at++) {
      if (Character.isSurrogate(text.charAt(at))
          && !Character.isSupplementaryCodePoint(text.codePointAt(at++))) {
        throw new IllegalArgumentException(
            "the text has half of a surrogate pair at " + (at - 1) + "; pass bytes");
      }
    }
    return new Bytes(ByteString.copyFromUtf8(text));
  }

  /** Copies an array. */
  public static Bytes of(byte[] bytes) {
    return new Bytes(ByteString.copyFrom(bytes));
  }

  public int size() {
    return data.size();
  }

  public byte[] toByteArray() {
    return data.toByteArray();
  }

  /** Decodes the bytes as UTF-8, and replaces what is malformed. */
  @Override
  public String toString() {
    return data.toStringUtf8();
  }

  @Override
  public int compareTo(Bytes other) {
    return ByteString.unsignedLexicographicalComparator().compare(data, other.data);
  }

  @Override
  public boolean equals(@Nullable Object other) {
    return other instanceof Bytes bytes && data.equals(bytes.data);
  }

  @Override
  public int hashCode() {
    return data.hashCode();
  }
}
