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
  private final RequestId id;
  private List<Operation> operations;

  Batch(Gateways gateways, @Nullable Fence fence, List<Operation> operations) {
    this.gateways = gateways;
    this.fence = fence;
    this.operations = operations;
    id = gateways.borrowId(takesLock());
  }

  static CompletableFuture<List<Result>> sendOnce(
      Gateways gateways,
      @Nullable Fence fence,
      List<Operation> operations,
      long timeout,
      Caller caller) {
    var batch = new Batch(gateways, fence, operations);
    return batch.send(timeout, caller).whenComplete((results, error) -> batch.finish());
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
    gateways.returnId(id);
  }

  private CompletableFuture<List<Result>> call(long timeout, Caller caller) {
    var request = WriteRequest.newBuilder().setRequestId(id);
    operations.forEach(operation -> request.addOperations(operation.message()));
    if (fence != null) {
      request.setFence(fence);
    }
    Call<WriteResponse> call =
        operations.stream().anyMatch(Operation::needsV3)
            ? gateways.call(Methods.WRITE_V3, request.build())
            : gateways.write(request.build());
    return (onlyReads(operations) ? call : call.writing(doubt))
        .within(timeout)
        .start(caller)
        .thenApply(this::results);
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
