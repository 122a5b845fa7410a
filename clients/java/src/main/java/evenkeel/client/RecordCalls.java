package evenkeel.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import evenkeel.v1.PoolsOuterClass.Fence;
import evenkeel.v1.PoolsOuterClass.RaiseFenceRequest;
import evenkeel.v1.RecordsOuterClass.GetRequest;
import evenkeel.v1.RecordsOuterClass.PartitionPosition;
import evenkeel.v2.RecordsOuterClass.GetResponse;
import evenkeel.v2.RecordsOuterClass.ListResponse;
import evenkeel.v3.RecordsOuterClass.ListRequest;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.BooleanSupplier;
import java.util.function.Function;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import org.jspecify.annotations.Nullable;

/**
 * The calls on records, with the fence and the key lock of whoever makes them.
 *
 * @param hasEnded whether a lock has ended. Partitions may learn of that later than its holder.
 */
record RecordCalls(
    Gateways gateways,
    @Nullable Fence fence,
    @Nullable Raised raised,
    @Nullable Guard guard,
    BooleanSupplier hasEnded) {
  /**
   * Where a shard's owner has raised its fence. Its reads count only there, lest a late write
   * outdate them.
   */
  static final class Raised {
    final Set<Integer> partitions = new HashSet<>();
    boolean everywhere;
  }

  RecordCalls(Gateways gateways, @Nullable Fence fence) {
    this(gateways, fence, null, null, () -> false);
  }

  static RecordCalls ofOwner(Gateways gateways, Fence fence) {
    return new RecordCalls(gateways, fence, new Raised(), null, () -> false);
  }

  RecordCalls guardedBy(Guard lock) {
    return new RecordCalls(gateways, fence, raised, lock, hasEnded);
  }

  RecordCalls endingWith(BooleanSupplier isLost) {
    return new RecordCalls(
        gateways, fence, raised, guard, () -> hasEnded.getAsBoolean() || isLost.getAsBoolean());
  }

  void checkHeld() {
    if (hasEnded.getAsBoolean()) {
      throw Guard.ended();
    }
  }

  CompletableFuture<List<Result>> batch(List<Operation> operations, Caller caller) {
    if (guard == null) {
      return send(operations, caller);
    }
    return send(guard.protect(operations), caller)
        .thenApply(results -> results.subList(1, results.size()))
        .exceptionallyCompose(error -> failedFuture(Guard.explain(Futures.cause(error))));
  }

  CompletableFuture<Optional<Entry>> get(Bytes key, Consistency consistency, Caller caller) {
    var request =
        GetRequest.newBuilder().setKey(key.data).setConsistencyValue(consistency.number()).build();
    return read(
            () -> gateways.request(Methods.GET, request, () -> request).start(caller),
            GetResponse::getPartitionId,
            caller)
        .thenApply(
            found ->
                found.hasRecord() ? Optional.of(new Entry(found.getRecord())) : Optional.empty());
  }

  CompletableFuture<Page> page(Query query, boolean beginsScan, Caller caller) {
    // A page need not name the partitions in which it found nothing.
    if (raised != null && !raised.everywhere) {
      return raiseFence(List.of(), gateways.loop.timeout, caller)
          .thenCompose(done -> page(query, beginsScan, caller));
    }
    Pace pace = beginsScan ? Pace.START : Pace.CONTINUE;
    return page(query.message, pace, Time.now() + gateways.loop.timeout, caller);
  }

  private CompletableFuture<Page> page(
      ListRequest request, Pace pace, long deadline, Caller caller) {
    return gateways
        .list(Methods.LIST, request, pace)
        .within(deadline - Time.now())
        .start(caller)
        .thenApply(RecordCalls::page)
        .thenCompose(
            page -> {
              boolean needsLargePage = page.entries().isEmpty() && page.nextToken().isPresent();
              if (needsLargePage && pace != Pace.LARGE) {
                return page(request, Pace.LARGE, deadline, caller);
              }
              return completedFuture(page);
            });
  }

  private static Page page(ListResponse found) {
    Map<Integer, Long> positions =
        found.getPositionsList().stream()
            .collect(
                Collectors.toMap(
                    PartitionPosition::getPartitionId, PartitionPosition::getPosition));
    return new Page(
        found.getRecordsList().stream().map(Entry::new).toList(),
        Optional.of(new Bytes(found.getNextPageToken())).filter(token -> token.size() > 0),
        positions.isEmpty()
            ? Optional.empty()
            : Optional.of(new Cursor(found.getClusterUuid(), positions, Map.of())));
  }

  /** Completes with the cursor once a gateway has admitted a watch of the prefix. */
  CompletableFuture<Cursor> tryWatch(Bytes prefix, Cursor cursor, Caller caller) {
    return Subscription.first(gateways, Source.start(Selector.prefix(prefix).message), caller)
        .thenApply(admitted -> cursor);
  }

  static Cursor cursorOf(Page page) {
    return page.cursor()
        .orElseThrow(() -> new UnavailableException("the list has no positions to watch from"));
  }

  /** In these partitions, or in all if there are none. */
  CompletableFuture<Void> raiseFence(List<Integer> partitions, long timeout, Caller caller) {
    Raised known = requireNonNull(raised);
    var request =
        RaiseFenceRequest.newBuilder()
            .setFence(requireNonNull(fence))
            .addAllPartitionIds(partitions)
            .build();
    return gateways
        .call(Methods.RAISE_FENCE, request)
        .within(timeout)
        .start(caller)
        .thenAccept(
            response -> {
              known.partitions.addAll(response.getPartitionIdsList());
              known.everywhere |= partitions.isEmpty();
            });
  }

  private CompletableFuture<List<Result>> send(List<Operation> operations, Caller caller) {
    checkHeld();
    Supplier<CompletableFuture<List<Result>>> call =
        () -> new Batch(gateways, fence, operations).sendOnce(gateways.loop.timeout, caller);
    return Batch.onlyReads(operations)
        ? read(call, results -> results.get(0).partition(), caller)
        : call.get();
  }

  /**
   * Only the response tells which partition was read. If the fence was not raised there, it is read
   * again.
   */
  private <T> CompletableFuture<T> read(
      Supplier<CompletableFuture<T>> call, Function<T, Integer> partitionOf, Caller caller) {
    if (raised == null || raised.everywhere) {
      return call.get();
    }
    Set<Integer> before = Set.copyOf(raised.partitions);
    return call.get()
        .thenCompose(
            found ->
                before.contains(partitionOf.apply(found))
                    ? completedFuture(found)
                    : raiseFence(List.of(partitionOf.apply(found)), gateways.loop.timeout, caller)
                        .thenCompose(done -> call.get()));
  }
}
