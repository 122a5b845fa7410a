package evenkeel.client;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import evenkeel.v1.PoolsOuterClass.Fence;
import evenkeel.v3.RecordsOuterClass.Held;
import evenkeel.v3.RecordsOuterClass.SessionRequest;
import evenkeel.v3.RecordsOuterClass.SessionResponse;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.jspecify.annotations.Nullable;

/** The calls that renew or delete a session's records. */
final class Renewals {
  /** A record of a session. */
  static final class Kept {
    final Bytes key;
    final Revision revision;
    final Result written;

    /** When its last successful write or renewal was sent. */
    long renewed;

    Kept(Bytes key, Result written, long renewed) {
      this.key = key;
      this.revision = written.revision().orElseThrow();
      this.written = written;
      this.renewed = renewed;
    }
  }

  /** Learns of each part that has succeeded. */
  interface Progress {
    void done(List<Kept> part, Set<Kept> changed, long sent);
  }

  private static final int KEY_BYTES_MAX = 1 << 20;
  private static final int BATCH_MAX = 500;

  /** A gateway that cannot renew in one call is asked again this much later. */
  private static final long UPGRADE_MILLIS = 30_000;

  private final Gateways gateways;
  private final @Nullable Fence fence;
  private long isOldUntil;

  Renewals(Gateways gateways, @Nullable Fence fence) {
    this.gateways = gateways;
    this.fence = fence;
  }

  CompletableFuture<Void> renew(List<Kept> records, long deadline, Progress progress) {
    return apply(false, records, deadline, progress);
  }

  CompletableFuture<Void> delete(List<Kept> records, long deadline) {
    return apply(true, records, deadline, (part, changed, sent) -> {});
  }

  private CompletableFuture<Void> apply(
      boolean deletes, List<Kept> records, long deadline, Progress progress) {
    long sent = Time.now();
    if (sent < isOldUntil) {
      return Futures.all(
          records.stream()
              .collect(Collectors.groupingBy(kept -> kept.written.partition()))
              .values()
              .stream()
              .flatMap(some -> split(some, BATCH_MAX))
              .map(
                  part ->
                      inBatch(deletes, part, new HashSet<>(), deadline)
                          .thenAccept(changed -> progress.done(part, changed, sent))));
    }
    int longest = records.stream().mapToInt(kept -> kept.key.size()).max().orElse(1);
    return Futures.all(
            split(records, Math.max(KEY_BYTES_MAX / longest, 1))
                .map(part -> inOneCall(deletes, part, deadline, progress)))
        .exceptionallyCompose(
            error -> {
              if (!(Futures.cause(error) instanceof TooOldException)) {
                return failedFuture(error);
              }
              isOldUntil = Time.now() + UPGRADE_MILLIS;
              return apply(deletes, records, deadline, progress);
            });
  }

  private CompletableFuture<Void> inOneCall(
      boolean deletes, List<Kept> part, long deadline, Progress progress) {
    var request = SessionRequest.newBuilder();
    part.forEach(
        kept ->
            request.addRecords(
                Held.newBuilder().setKey(kept.key.data).setRevision(kept.revision.message)));
    if (fence != null) {
      request.setFence(fence);
    }
    Call<SessionResponse> call =
        gateways.call(deletes ? Methods.RELEASE : Methods.RENEW, request.build());
    return call.within(deadline - Time.now())
        .start(new Caller())
        .thenAccept(
            response ->
                progress.done(
                    part,
                    response.getLostList().stream().map(part::get).collect(Collectors.toSet()),
                    call.sentAt()));
  }

  /**
   * For a gateway of release 0.4.0. Adds the records that have changed or gone to {@code changed}.
   */
  private CompletableFuture<Set<Kept>> inBatch(
      boolean deletes, List<Kept> part, Set<Kept> changed, long deadline) {
    List<Kept> rest = part.stream().filter(kept -> !changed.contains(kept)).toList();
    if (rest.isEmpty()) {
      return completedFuture(changed);
    }
    List<Operation> operations =
        rest.stream()
            .map(
                kept ->
                    (deletes ? Operation.delete(kept.key) : Operation.touch(kept.key))
                        .ifRevision(kept.revision))
            .toList();
    return new Batch(gateways, fence, operations, /* renews= */ true)
        .sendOnce(deadline - Time.now(), new Caller())
        .thenApply(results -> changed)
        .exceptionallyCompose(
            error -> {
              if (!(Futures.cause(error) instanceof PreconditionFailedException failed)) {
                return failedFuture(error);
              }
              changed.add(rest.get(Integer.parseInt(failed.metadata().get("operation"))));
              return inBatch(deletes, part, changed, deadline);
            });
  }

  private static Stream<List<Kept>> split(List<Kept> records, int size) {
    return IntStream.iterate(0, at -> at < records.size(), at -> at + size)
        .mapToObj(at -> records.subList(at, Math.min(at + size, records.size())));
  }
}
