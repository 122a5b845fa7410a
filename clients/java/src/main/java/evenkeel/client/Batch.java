package evenkeel.client;

import static java.util.concurrent.CompletableFuture.failedFuture;

import evenkeel.v1.PoolsOuterClass.Fence;
import evenkeel.v1.RecordsOuterClass.RequestId;
import evenkeel.v3.RecordsOuterClass.OperationResult;
import evenkeel.v3.RecordsOuterClass.WriteRequest;
import evenkeel.v3.RecordsOuterClass.WriteResponse;
import java.util.Arrays;
import java.util.List;
import java.util.Optional;
import java.util.OptionalLong;
import java.util.concurrent.CompletableFuture;
import org.jspecify.annotations.Nullable;

/**
 * One batch and its request id. Until {@link #finish} it can be sent again, and still applies at
 * most once.
 */
final class Batch {
  final Doubt doubt = new Doubt();
  private final Gateways gateways;
  private final @Nullable Fence fence;
  private List<Operation> operations;

  /** Whether it takes, renews or releases a lease. It is then a single call that never queues. */
  private final boolean isForLease;

  /**
   * Borrowed for the first attempt. A partition remembers a limited number of client ids, so writes
   * that still wait in the client must not each take a new one.
   */
  private @Nullable RequestId id;

  Batch(Gateways gateways, @Nullable Fence fence, List<Operation> operations, boolean renews) {
    this.gateways = gateways;
    this.fence = fence;
    this.operations = operations;
    isForLease = renews || takesLock();
  }

  CompletableFuture<List<Result>> sendOnce(long timeout, Caller caller) {
    return send(timeout, caller).whenComplete((results, error) -> finish());
  }

  static boolean onlyReads(List<Operation> operations) {
    return operations.stream().anyMatch(one -> one.kind == Operation.Kind.GET)
        && operations.stream()
            .allMatch(one -> one.kind == Operation.Kind.GET || one.kind == Operation.Kind.CHECK);
  }

  boolean takesLock() {
    return !operations.isEmpty() && operations.get(0).kind == Operation.Kind.LOCK;
  }

  CompletableFuture<List<Result>> send(long timeout, Caller caller) {
    doubt.hasFallback = takesLock();
    if (!takesLock()) {
      return call(timeout, caller);
    }
    long deadline = Time.now() + timeout;
    return call(timeout, caller)
        .exceptionallyCompose(
            error -> {
              if (!(Futures.cause(error) instanceof TooOldException)) {
                return failedFuture(error);
              }
              // Below cluster version 0.5, a lock is an ordinary record.
              operations = List.of(operations.get(0).as(Operation.Kind.PUT).ifAbsent());
              return send(deadline - Time.now(), caller);
            });
  }

  void finish() {
    if (id != null) {
      gateways.returnId(id);
    }
  }

  private CompletableFuture<List<Result>> call(long timeout, Caller caller) {
    var request = WriteRequest.newBuilder();
    operations.forEach(operation -> request.addOperations(operation.message()));
    if (fence != null) {
      request.setFence(fence);
    }
    var method =
        operations.stream().anyMatch(Operation::needsV3) ? Methods.WRITE_V3 : Methods.WRITE_V2;
    Call<WriteResponse> call =
        isForLease
            ? gateways.call(method, identified(request))
            : gateways.request(method, request.build(), () -> identified(request));
    return (onlyReads(operations) ? call : call.writing(doubt))
        .within(timeout)
        .start(caller)
        .thenApply(this::results);
  }

  private WriteRequest identified(WriteRequest.Builder request) {
    if (id == null) {
      id = gateways.borrowId(/* isFresh= */ takesLock());
    }
    return request.setRequestId(id).build();
  }

  private List<Result> results(WriteResponse response) {
    Optional<Revision> revision =
        response.hasRevision()
            ? Optional.of(new Revision(response.getRevision()))
            : Optional.empty();
    Result[] results = new Result[operations.size()];
    Arrays.setAll(
        results,
        index -> {
          OperationResult result = response.getResults(index);
          return new Result(
              response.getPartitionId(),
              response.getPosition(),
              result.getVersion(),
              result.getExisted(),
              operations.get(index).makesRevision() ? revision : Optional.empty(),
              result.hasValue() ? OptionalLong.of(result.getValue()) : OptionalLong.empty(),
              response.getToken() == 0
                  ? OptionalLong.empty()
                  : OptionalLong.of(response.getToken()),
              result.hasRecord() ? Optional.of(new Entry(result.getRecord())) : Optional.empty());
        });
    return List.of(results);
  }
}
