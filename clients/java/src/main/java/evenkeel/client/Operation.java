package evenkeel.client;

import static java.util.Objects.requireNonNull;

import evenkeel.v1.RecordsOuterClass.BatchDelete;
import evenkeel.v1.RecordsOuterClass.Precondition;
import evenkeel.v2.RecordsOuterClass.BatchIncrement;
import evenkeel.v2.RecordsOuterClass.BatchKey;
import evenkeel.v2.RecordsOuterClass.BatchPut;
import evenkeel.v3.RecordsOuterClass.BatchLock;
import evenkeel.v3.RecordsOuterClass.BatchOperation;
import evenkeel.v3.RecordsOuterClass.BatchSetTtl;
import evenkeel.v3.RecordsOuterClass.BatchUpdate;
import java.time.Duration;
import java.util.Locale;
import java.util.function.Consumer;
import org.jspecify.annotations.Nullable;

/**
 * An immutable operation on one record, for {@link Store#execute} or {@link Store#batch}.
 *
 * <pre>{@code
 * client.execute(Operation.put("cart/7", "tea").ifAbsent().withTtl(Duration.ofMinutes(30)));
 * }</pre>
 */
public final class Operation {
  enum Kind {
    PUT,
    DELETE,
    CHECK,
    TOUCH,
    INCREMENT,
    UPDATE,
    SET_TTL,
    GET,
    LOCK
  }

  final Kind kind;
  final Bytes key;
  final @Nullable Duration ttl;
  private final Bytes value;
  private final long by;
  private final @Nullable Precondition condition;

  private Operation(
      Kind kind,
      Bytes key,
      Bytes value,
      long by,
      @Nullable Duration ttl,
      @Nullable Precondition condition) {
    this.kind = kind;
    this.key = requireNonNull(key, "key");
    this.value = requireNonNull(value, "value");
    this.by = by;
    this.ttl = ttl;
    this.condition = condition;
  }

  private static Operation of(Kind kind, Bytes key) {
    return new Operation(kind, key, Bytes.EMPTY, 0, null, null);
  }

  /** Replaces a record and its TTL. */
  public static Operation put(Bytes key, Bytes value) {
    return new Operation(Kind.PUT, key, value, 0, null, null);
  }

  public static Operation put(String key, String value) {
    return put(Bytes.of(key), Bytes.of(value));
  }

  /** Changes a record's value, and keeps its TTL and time of expiry. The record must exist. */
  public static Operation update(Bytes key, Bytes value) {
    return put(key, value).as(Kind.UPDATE);
  }

  public static Operation update(String key, String value) {
    return update(Bytes.of(key), Bytes.of(value));
  }

  /** Deletes a record, if there is one. */
  public static Operation delete(Bytes key) {
    return of(Kind.DELETE, key);
  }

  public static Operation delete(String key) {
    return delete(Bytes.of(key));
  }

  /** Adds to a number in decimal text. No record counts as 0. */
  public static Operation increment(Bytes key, long by) {
    return new Operation(Kind.INCREMENT, key, Bytes.EMPTY, by, null, null);
  }

  public static Operation increment(String key, long by) {
    return increment(Bytes.of(key), by);
  }

  /** Restarts a record's TTL. The record must exist. */
  public static Operation touch(Bytes key) {
    return of(Kind.TOUCH, key);
  }

  public static Operation touch(String key) {
    return touch(Bytes.of(key));
  }

  /** Replaces and restarts a record's TTL. The record must exist. */
  public static Operation expire(Bytes key, Duration ttl) {
    return new Operation(Kind.SET_TTL, key, Bytes.EMPTY, 0, requireNonNull(ttl, "ttl"), null);
  }

  public static Operation expire(String key, Duration ttl) {
    return expire(Bytes.of(key), ttl);
  }

  /** Removes a record's TTL. The record must exist. */
  public static Operation persist(Bytes key) {
    return of(Kind.SET_TTL, key);
  }

  public static Operation persist(String key) {
    return persist(Bytes.of(key));
  }

  /** Only tests the condition that it must be given. A batch can so depend on another record. */
  public static Operation check(Bytes key) {
    return of(Kind.CHECK, key);
  }

  public static Operation check(String key) {
    return check(Bytes.of(key));
  }

  /** Reads a record into {@link Result#entry}. */
  public static Operation get(Bytes key) {
    return of(Kind.GET, key);
  }

  public static Operation get(String key) {
    return get(Bytes.of(key));
  }

  /**
   * Makes the record of a put expire, or the one that an increment creates.
   *
   * @param ttl from 1 second to 365 days
   * @throws IllegalStateException for any other operation
   */
  public Operation withTtl(Duration ttl) {
    if (kind != Kind.PUT && kind != Kind.INCREMENT) {
      throw new IllegalStateException(this + " takes no TTL; use put, increment or expire");
    }
    return new Operation(kind, key, value, by, requireNonNull(ttl, "ttl"), condition);
  }

  /** Requires that there is no record. An operation has at most one condition. */
  public Operation ifAbsent() {
    return when(Precondition.newBuilder().setMustNotExist(true));
  }

  /** Requires that there is a record. */
  public Operation ifPresent() {
    return when(Precondition.newBuilder().setMustExist(true));
  }

  /** Requires that nobody has written the record since. */
  public Operation ifRevision(Revision revision) {
    return when(Precondition.newBuilder().setRevisionEquals(revision.message));
  }

  /** Requires this version. Versions start again after a delete, so prefer {@link #ifRevision}. */
  public Operation ifVersion(long version) {
    return when(Precondition.newBuilder().setVersionEquals(version));
  }

  @Override
  public String toString() {
    return kind.name().toLowerCase(Locale.ROOT) + " '" + key + "'";
  }

  private Operation when(Precondition.Builder wanted) {
    if (condition != null) {
      throw new IllegalStateException(this + " has a condition already; add a check to the batch");
    }
    return new Operation(kind, key, value, by, ttl, wanted.build());
  }

  Operation as(Kind other) {
    return new Operation(other, key, value, by, ttl, condition);
  }

  boolean makesRevision() {
    return kind != Kind.DELETE && kind != Kind.CHECK && kind != Kind.TOUCH && kind != Kind.GET;
  }

  /** The gateway refuses a TTL that is out of range. */
  BatchOperation message() {
    var message = BatchOperation.newBuilder();
    return (switch (kind) {
          case PUT -> {
            var put = BatchPut.newBuilder().setKey(key.data).setValue(value.data);
            setOptions(put::setPrecondition, put::setTtlMs);
            yield message.setPut(put);
          }
          case INCREMENT -> {
            var increment = BatchIncrement.newBuilder().setKey(key.data).setBy(by);
            setOptions(increment::setPrecondition, increment::setTtlMs);
            yield message.setIncrement(increment);
          }
          case SET_TTL -> {
            var setTtl = BatchSetTtl.newBuilder().setKey(key.data);
            setOptions(setTtl::setPrecondition, setTtl::setTtlMs);
            yield message.setSetTtl(setTtl);
          }
          case UPDATE -> {
            var update = BatchUpdate.newBuilder().setKey(key.data).setValue(value.data);
            yield message.setUpdate(condition == null ? update : update.setPrecondition(condition));
          }
          case DELETE -> {
            var delete = BatchDelete.newBuilder().setKey(key.data);
            yield message.setDelete(condition == null ? delete : delete.setPrecondition(condition));
          }
          case LOCK ->
              message.setLock(
                  BatchLock.newBuilder()
                      .setKey(key.data)
                      .setValue(value.data)
                      .setTtlMs(Time.millis(requireNonNull(ttl))));
          case CHECK -> message.setCheck(keyMessage());
          case TOUCH -> message.setTouch(keyMessage());
          case GET -> message.setGet(keyMessage());
        })
        .build();
  }

  private BatchKey.Builder keyMessage() {
    var message = BatchKey.newBuilder().setKey(key.data);
    return condition == null ? message : message.setPrecondition(condition);
  }

  private void setOptions(Consumer<Precondition> setCondition, Consumer<Long> setTtl) {
    if (condition != null) {
      setCondition.accept(condition);
    }
    if (ttl != null) {
      setTtl.accept(Time.millis(ttl));
    }
  }
}
