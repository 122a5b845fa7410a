package evenkeel.client;

import static java.util.Objects.requireNonNull;

import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import java.util.stream.Stream;

/**
 * The calls on records, which clients, grants and locks have in common. Text is stored as UTF-8.
 *
 * <p>A write returns once a majority has it on disk, and applies at most once however often it is
 * tried. If it throws anything but {@link OutcomeUnknownException}, nothing was written.
 */
public abstract sealed class Store permits Scope, KeyLock {
  final RecordCalls records;
  final Loop loop;

  Store(RecordCalls records) {
    this.records = records;
    loop = records.gateways().loop;
  }

  public final Optional<Entry> get(String key) {
    return get(Bytes.of(key), Consistency.LINEARIZABLE);
  }

  public final Optional<Entry> get(Bytes key) {
    return get(key, Consistency.LINEARIZABLE);
  }

  public final Optional<Entry> get(Bytes key, Consistency consistency) {
    return loop.call(getting(key, consistency));
  }

  public final CompletableFuture<Optional<Entry>> getAsync(String key) {
    return getAsync(Bytes.of(key), Consistency.LINEARIZABLE);
  }

  public final CompletableFuture<Optional<Entry>> getAsync(Bytes key, Consistency consistency) {
    return loop.submit(getting(key, consistency));
  }

  /** Writes a permanent record. For a condition or a TTL, see {@link #execute}. */
  public final Result put(String key, String value) {
    return execute(Operation.put(key, value));
  }

  public final Result put(Bytes key, Bytes value) {
    return execute(Operation.put(key, value));
  }

  public final CompletableFuture<Result> putAsync(String key, String value) {
    return executeAsync(Operation.put(key, value));
  }

  public final CompletableFuture<Result> putAsync(Bytes key, Bytes value) {
    return executeAsync(Operation.put(key, value));
  }

  /** Returns whether there was a record. */
  public final boolean delete(String key) {
    return execute(Operation.delete(key)).existed();
  }

  public final CompletableFuture<Boolean> deleteAsync(String key) {
    return loop.submit(executing(Operation.delete(key), Result::existed));
  }

  /** Adds to a number in decimal text, and returns the sum. No record counts as 0. */
  public final long increment(String key, long by) {
    return execute(Operation.increment(key, by)).sum().orElseThrow();
  }

  public final CompletableFuture<Long> incrementAsync(String key, long by) {
    return loop.submit(
        executing(Operation.increment(key, by), result -> result.sum().orElseThrow()));
  }

  /**
   * Applies any operation.
   *
   * @throws PreconditionFailedException if its condition does not hold, or it needs a record and
   *     there is none
   */
  public final Result execute(Operation operation) {
    return loop.call(executing(operation, result -> result));
  }

  public final CompletableFuture<Result> executeAsync(Operation operation) {
    return loop.submit(executing(operation, result -> result));
  }

  /**
   * Applies operations to keys of one partition, all or none, at one instant. Each sees those
   * before it.
   */
  public final List<Result> batch(Operation... operations) {
    return batch(List.of(operations));
  }

  public final List<Result> batch(List<Operation> operations) {
    return loop.call(batching(operations));
  }

  public final CompletableFuture<List<Result>> batchAsync(List<Operation> operations) {
    return loop.submit(batching(operations));
  }

  /**
   * The records of all pages, in key order. The stream reads a page when it needs one, and holds no
   * resources.
   */
  public final Stream<Entry> list(Query query) {
    requireNonNull(query, "query");
    Page start = loop.call(caller -> records.page(query, /* beginsScan= */ true, caller));
    return Stream.iterate(
            Optional.of(start),
            Optional::isPresent,
            last -> last.flatMap(Page::nextToken).map(token -> page(query.withPageToken(token))))
        .flatMap(page -> page.orElseThrow().entries().stream());
  }

  public final Stream<Entry> list(String prefix) {
    return list(Query.prefix(prefix));
  }

  public final Page page(Query query) {
    return loop.call(paging(query));
  }

  public final CompletableFuture<Page> pageAsync(Query query) {
    return loop.submit(paging(query));
  }

  /** Returns a watch that misses no later change of the keys with this prefix. */
  public final Watch watch(String prefix) {
    return watch(Selector.prefix(prefix));
  }

  public final Watch watch(Selector selector) {
    return loop.call(watching(selector));
  }

  public final CompletableFuture<Watch> watchAsync(Selector selector) {
    return loop.submit(watching(selector));
  }

  /** Returns a local copy of the records with this prefix, once it is complete. */
  public final Mirror mirror(String prefix) {
    return mirror(Bytes.of(prefix));
  }

  public final Mirror mirror(Bytes prefix) {
    return loop.call(new Replica(records, requireNonNull(prefix, "prefix"))::open);
  }

  public final CompletableFuture<Mirror> mirrorAsync(Bytes prefix) {
    return loop.submit(new Replica(records, requireNonNull(prefix, "prefix"))::open);
  }

  /**
   * Follows an election through any outage: its present leader, if any, and each change. It may
   * skip a state that is already over. This call does not wait for the cluster.
   */
  public final Feed<Optional<Leader>> observe(String key) {
    return loop.call(
        Feed.opening(records.gateways(), Source.leaders(Bytes.of(key), /* anyRecord= */ false)));
  }

  private Loop.Action<Optional<Entry>> getting(Bytes key, Consistency consistency) {
    requireNonNull(key, "key");
    requireNonNull(consistency, "consistency");
    return caller -> records.get(key, consistency, caller);
  }

  final <T> Loop.Action<T> executing(Operation operation, Function<Result, T> outcome) {
    List<Operation> one = List.of(operation);
    return caller -> records.batch(one, caller).thenApply(results -> outcome.apply(results.get(0)));
  }

  private Loop.Action<List<Result>> batching(List<Operation> operations) {
    List<Operation> copy = List.copyOf(operations);
    return caller -> records.batch(copy, caller);
  }

  private Loop.Action<Page> paging(Query query) {
    requireNonNull(query, "query");
    return caller -> records.page(query, /* beginsScan= */ false, caller);
  }

  private Loop.Action<Watch> watching(Selector selector) {
    requireNonNull(selector, "selector");
    return caller -> Watch.open(records, selector, caller);
  }
}
