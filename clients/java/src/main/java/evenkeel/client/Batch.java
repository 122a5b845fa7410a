package evenkeel.client;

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
  private final List<Operation> operations;

  /**
   * Borrowed for the first attempt. A partition remembers a limited number of client ids, so writes
   * that still wait in the client must not each take a new one.
   */
  private @Nullable RequestId id;

  Batch(Gateways gateways, @Nullable Fence fence, List<Operation> operations) {
    this.gateways = gateways;
    this.fence = fence;
    this.operations = operations;
  }

  CompletableFuture<List<Result>> sendOnce(long timeout, Caller caller) {
    return send(timeout, caller).whenComplete((results, error) -> finish());
  }

  static boolean onlyReads(List<Operation> operations) {
    return operations.stream().anyMatch(one -> one.kind == Operation.Kind.GET)
        && operations.stream()
            .allMatch(one -> one.kind == Operation.Kind.GET || one.kind == Operation.Kind.CHECK);
  }

  private boolean takesLock() {
    return !operations.isEmpty() && operations.get(0).kind == Operation.Kind.LOCK;
  }

  void finish() {
    if (id != null) {
      gateways.returnId(id);
    }
  }

  CompletableFuture<List<Result>> send(long timeout, Caller caller) {
    var request = WriteRequest.newBuilder();
    operations.forEach(operation -> request.addOperations(operation.message()));
    if (fence != null) {
      request.setFence(fence);
    }
    // An attempt to take a lock is a single call, so that it never queues.
    Call<WriteResponse> call =
        takesLock()
            ? gateways.call(Methods.WRITE, identified(request))
            : gateways.request(Methods.WRITE, request.build(), () -> identified(request));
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
