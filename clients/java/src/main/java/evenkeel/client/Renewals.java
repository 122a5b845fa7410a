package evenkeel.client;

import evenkeel.v1.PoolsOuterClass.Fence;
import evenkeel.v3.RecordsOuterClass.Held;
import evenkeel.v3.RecordsOuterClass.SessionRequest;
import evenkeel.v3.RecordsOuterClass.SessionResponse;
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

    /** When its last successful write or renewal was sent. */
    long renewed;

    Kept(Bytes key, Result written, long renewed) {
      this.key = key;
      this.revision = written.revision().orElseThrow();
      this.renewed = renewed;
    }
  }

  /** Learns of each part that has succeeded. */
  interface Progress {
    void done(List<Kept> part, Set<Kept> changed, long sent);
  }

  private static final int KEY_BYTES_MAX = 1 << 20;

  private final Gateways gateways;
  private final @Nullable Fence fence;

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
    int longest = records.stream().mapToInt(kept -> kept.key.size()).max().orElse(1);
    return Futures.all(
        split(records, Math.max(KEY_BYTES_MAX / longest, 1))
            .map(part -> inOneCall(deletes, part, deadline, progress)));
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

  private static Stream<List<Kept>> split(List<Kept> records, int size) {
    return IntStream.iterate(0, at -> at < records.size(), at -> at + size)
        .mapToObj(at -> records.subList(at, Math.min(at + size, records.size())));
  }
}
