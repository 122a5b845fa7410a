package evenkeel.client;

import evenkeel.v3.RecordsOuterClass.ListRequest;

/** An immutable description of the records to list. */
public final class Query {
  final ListRequest message;

  private Query(ListRequest.Builder message) {
    this.message = message.build();
  }

  public static Query all() {
    return prefix(Bytes.EMPTY);
  }

  public static Query prefix(Bytes prefix) {
    return new Query(ListRequest.newBuilder().setPrefix(prefix.data).setPageSize(1000));
  }

  public static Query prefix(String prefix) {
    return prefix(Bytes.of(prefix));
  }

  /** Leaves out the keys before this one. */
  public Query from(Bytes start) {
    return new Query(message.toBuilder().setStart(start.data));
  }

  public Query from(String start) {
    return from(Bytes.of(start));
  }

  /** Leaves out this key, and those after it. */
  public Query until(Bytes end) {
    return new Query(message.toBuilder().setEnd(end.data));
  }

  public Query until(String end) {
    return until(Bytes.of(end));
  }

  /** Leaves the values empty. */
  public Query keysOnly() {
    return new Query(message.toBuilder().setKeysOnly(true));
  }

  /** At most 1,000, which is the default. */
  public Query withPageSize(int size) {
    return new Query(message.toBuilder().setPageSize(size));
  }

  /** Continues at a {@link Page#nextToken}. */
  public Query withPageToken(Bytes token) {
    return new Query(message.toBuilder().setPageToken(token.data));
  }

  public Query withConsistency(Consistency consistency) {
    return new Query(message.toBuilder().setConsistencyValue(consistency.number()));
  }
}
