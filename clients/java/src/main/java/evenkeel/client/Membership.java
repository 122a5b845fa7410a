package evenkeel.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import evenkeel.client.Shards.Token;
import evenkeel.v1.PoolsOuterClass.Assignment;
import evenkeel.v1.PoolsOuterClass.AwaitAssignmentRequest;
import evenkeel.v1.PoolsOuterClass.HeartbeatRequest;
import evenkeel.v2.PoolsOuterClass.FailureReport;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import org.jspecify.annotations.Nullable;

/** One member id and its lease: joins, sends heartbeats, and awaits assignments between them. */
final class Membership {
  private static final int POLL_MILLIS = 10_000;

  final String id = new UUID(FreshIds.next(), FreshIds.next()).toString();
  final Expiry expiry;

  /** Why the cluster has ended it, if joining again cannot help. */
  @Nullable EvenkeelException refusal;

  private final Gateways gateways;
  private final Loop loop;
  private final MemberOptions options;
  private final Shards shards;
  private final Runnable changed;
  private final long length;
  private final Caller heartbeats = new Caller();
  private final Caller polls = new Caller();
  private Loop.Timer timer = Loop.Timer.NONE;
  private long interval;

  /** Whether the cluster may have the member: a join was sent, and no leave is confirmed. */
  private boolean mayLinger;

  /** An evicted member is not told its assignment, so it must name these to release them. */
  private Set<Token> granted = Set.of();

  /** From when its shards may pass on. */
  private long expiresAt;

  private boolean isSending;
  private boolean isDue;
  private boolean reportedLeaving;
  private Set<Token> reportedReleased = Set.of();

  Membership(Gateways gateways, MemberOptions options, Shards shards, Runnable changed) {
    this.gateways = gateways;
    this.options = options;
    this.shards = shards;
    this.changed = changed;
    loop = gateways.loop;
    expiry = new Expiry(loop);
    length = options.leaseLength();
    interval = length / 3;
  }

  CompletableFuture<Void> join(long timeout, Caller caller) {
    Call<Assignment> call = gateways.call(Methods.JOIN, options.request(id)).within(timeout);
    return call.start(caller)
        .whenComplete((assignment, error) -> mayLinger |= error == null || call.wasSent())
        .thenAccept(
            assignment -> {
              interval = Math.min(interval, assignment.getHeartbeatMs());
              shards.restart();
              renewed(assignment, call.sentAt());
              Futures.after(expiry.ended, this::ended);
              poll(0);
            });
  }

  /** Sends a heartbeat if one is due, or if there is more to say than the last one did. */
  void report(boolean isLeaving) {
    boolean hasNews =
        isLeaving != reportedLeaving
            || !shards.declined.isEmpty()
            || !reportedReleased.containsAll(shards.released);
    if (isSending || expiry.isOver() || !(isDue || hasNews)) {
      return;
    }
    isSending = true;
    reportedLeaving = isLeaving;
    reportedReleased = Set.copyOf(shards.released);
    Set<Token> declined = Set.copyOf(shards.declined);
    Call<Assignment> call = heartbeat(reportedReleased, declined, isLeaving).within(expiry.left());
    Futures.on(
        call.start(heartbeats),
        assignment -> {
          isSending = false;
          shards.declined.removeAll(declined);
          renewed(assignment, call.sentAt());
          if (isLeaving && !shards.hasGrants()) {
            mayLinger = false;
            expiry.end();
          }
          changed.run();
        },
        this::failed);
  }

  /** Tells the cluster that a load has failed. */
  CompletableFuture<?> reportFailure(Token grant, Throwable error) {
    String text = error.toString();
    var report =
        FailureReport.newBuilder()
            .setPool(options.poolName())
            .setMemberId(id)
            .setGrant(grant.message());
    report.setError(text.substring(0, Math.min(text.length(), 200)));
    return gateways
        .call(Methods.REPORT_FAILURE, report.build())
        .within(interval)
        .start(new Caller());
  }

  long expiresAt() {
    return expiresAt;
  }

  /**
   * Ends the membership in the cluster, where it would keep its shards until it expires. Nothing
   * may be loaded. It never fails.
   */
  CompletableFuture<Void> withdraw() {
    if (!mayLinger) {
      return completedFuture(null);
    }
    return loop.releases
        .persist(() -> leave(granted, Time.now() + loop.timeout))
        .exceptionally(isGoneOrExpires -> null);
  }

  private CompletableFuture<Void> leave(Set<Token> released, long deadline) {
    return heartbeat(released, Set.of(), true)
        .within(deadline - Time.now())
        .start(new Caller())
        .thenCompose(
            assignment -> {
              Set<Token> left = Token.of(assignment.getKeepList());
              left.addAll(Token.of(assignment.getUnloadList()));
              return left.isEmpty() ? completedFuture(null) : leave(left, deadline);
            });
  }

  private Call<Assignment> heartbeat(Set<Token> released, Set<Token> declined, boolean isLeaving) {
    var request =
        HeartbeatRequest.newBuilder()
            .setPool(options.poolName())
            .setMemberId(id)
            .setLeaving(isLeaving);
    released.forEach(grant -> request.addReleased(grant.message()));
    declined.forEach(grant -> request.addDeclined(grant.message()));
    return gateways
        .call(Methods.HEARTBEAT, request.build())
        .attemptsOf(Math.min(interval, gateways.attemptTimeout));
  }

  private void assign(Assignment assignment) {
    shards.assign(assignment);
    granted = shards.granted();
  }

  private void renewed(Assignment assignment, long sent) {
    assign(assignment);
    expiresAt = sent + options.timeout();
    isDue = false;
    timer.cancel();
    timer =
        loop.schedule(
            sent + interval - Time.now(),
            () -> {
              isDue = true;
              changed.run();
            });
    expiry.moveTo(sent + length);
  }

  /** Errors are left to the heartbeats, except for the news that the member is gone. */
  private void poll(int failures) {
    var request = AwaitAssignmentRequest.newBuilder().setPool(options.poolName()).setMemberId(id);
    request.setAfterRevision(shards.revision()).setWaitMs(POLL_MILLIS);
    long timeout = POLL_MILLIS + gateways.attemptTimeout;
    Call<Assignment> call =
        gateways
            .call(Methods.AWAIT_ASSIGNMENT, request.build())
            .longPolling()
            .within(2 * timeout)
            .attemptsOf(timeout);
    Futures.on(
        call.start(polls),
        assignment -> {
          assign(assignment);
          changed.run();
          poll(0);
        },
        error -> {
          if (isGone(error)) {
            failed(error);
          } else if (!expiry.isOver()) {
            loop.schedule(Time.backoff(failures), () -> poll(failures + 1));
          }
        });
  }

  private void failed(EvenkeelException error) {
    if (!expiry.isOver()) {
      refusal = isGone(error) || error.isTransient() ? null : error;
    }
    expiry.end();
  }

  private void ended() {
    timer.cancel();
    var cause = new ClosedException("the lease has ended");
    heartbeats.cancel(cause);
    polls.cancel(cause);
    changed.run();
  }

  static boolean isGone(EvenkeelException error) {
    return error instanceof RefusedException refused && refused.reason().equals("MEMBER_GONE");
  }
}
