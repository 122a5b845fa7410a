package evenkeel.client;

import evenkeel.client.RequestIds.Barrier;
import evenkeel.client.RequestIds.Loan;
import evenkeel.client.RequestIds.Outcome;
import evenkeel.v1.PoolsOuterClass.Fence;
import evenkeel.v3.RecordsOuterClass.OperationResult;
import evenkeel.v3.RecordsOuterClass.WriteRequest;
import evenkeel.v3.RecordsOuterClass.WriteResponse;
import java.util.Arrays;
import java.util.List;
import java.util.Optional;
import java.util.OptionalLong;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import org.jspecify.annotations.Nullable;

/**
 * One batch and its request id. Until {@link #finish} it can be sent again, and still applies at
 * most once.
 */
final class Batch {
  /** A write that is refused for one of these reasons has reached its partition's log. */
  private static final Set<String> LOGGED_REFUSALS =
      Set.of("PRECONDITION_FAILED", "SUPERSEDED", "REQUEST_ID_REUSED");

  final Doubt doubt = new Doubt();
  private final Gateways gateways;
  private final @Nullable Fence fence;
  private final List<Operation> operations;

  /**
   * Borrowed when it is first sent, unless it must supersede an abandoned write. A partition
   * remembers a limited number of client ids, so writes that still wait in the client must not each
   * take a new one.
   */
  private @Nullable Loan loan;

  /** Whether its partition has seen its id. */
  private boolean wasLogged;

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
    if (loan != null) {
      Outcome unlogged = doubt.exists() ? Outcome.IN_DOUBT : Outcome.NOT_APPLIED;
      gateways.requestIds.giveBack(
          loan, wasLogged ? List.of() : writtenKeys(), wasLogged ? Outcome.LOGGED : unlogged);
    }
  }

  CompletableFuture<List<Result>> send(long timeout, Caller caller) {
    if (loan == null && followsAbandonedWrite()) {
      switch (gateways.requestIds.borrow(writtenKeys(), /* isFresh= */ takesLock())) {
        case Loan heir -> loan = heir;
        case Barrier barrier -> {
          long deadline = Time.now() + timeout;
          return pass(barrier, timeout, caller)
              .thenCompose(_ -> send(deadline - Time.now(), caller));
        }
      }
    }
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
        .whenComplete((_, error) -> wasLogged |= isLogged(error))
        .thenApply(this::results);
  }

  private List<Bytes> writtenKeys() {
    return operations.stream()
        .filter(one -> one.kind != Operation.Kind.GET && one.kind != Operation.Kind.CHECK)
        .map(one -> one.key)
        .toList();
  }

  private boolean followsAbandonedWrite() {
    RequestIds ids = gateways.requestIds;
    return ids.hasAbandoned() && writtenKeys().stream().anyMatch(ids::isAbandoned);
  }

  /** Completes once the barrier's abandoned write can no longer be applied. */
  private CompletableFuture<Barrier> pass(Barrier barrier, long timeout, Caller caller) {
    // Whether the condition holds does not matter.
    WriteRequest check =
        WriteRequest.newBuilder()
            .setRequestId(barrier.id().message())
            .addOperations(Operation.check(barrier.key()).ifPresent().message())
            .build();
    return gateways
        .request(Methods.WRITE, check, () -> check)
        .within(timeout)
        .start(caller)
        .handle(
            (_, error) -> {
              if (!isLogged(error)) {
                throw new CompletionException(Futures.cause(error));
              }
              gateways.requestIds.passed(barrier);
              return barrier;
            });
  }

  /** Whether a write has reached its partition's log. The error is null for a success. */
  private static boolean isLogged(@Nullable Throwable error) {
    return error == null
        || (Futures.cause(error) instanceof RefusedException refused
            && LOGGED_REFUSALS.contains(refused.reason()));
  }

  private WriteRequest identified(WriteRequest.Builder request) {
    if (loan == null) {
      loan = gateways.requestIds.borrowAny(/* isFresh= */ takesLock());
    }
    return request.setRequestId(loan.id().message()).build();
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
