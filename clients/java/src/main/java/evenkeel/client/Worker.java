package evenkeel.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;

import evenkeel.client.Shards.Task;
import evenkeel.client.Shards.Token;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentSkipListMap;
import org.jspecify.annotations.Nullable;

/**
 * A member of a pool over all its leases. It runs the callbacks, and joins again after a lease has
 * ended.
 */
final class Worker implements Loop.Resource {
  private enum Phase {
    JOINING,
    ACTIVE,
    UNLOADING,
    /** It has withdrawn, or is doing so. */
    STOPPED
  }

  /** Once the lease has ended, no unload waits for another, up to this many. */
  private static final int URGENT_UNLOADS_MAX = 1024;

  /**
   * A cluster that was not told of a failure grants the shard again at once, so the member waits
   * instead.
   */
  private static final long UNREPORTED_FAILURE_MILLIS = 5_000;

  private static final ThreadLocal<Worker> CALLING = new ThreadLocal<>();

  final Loop loop;

  /** Fails with what has stopped the member, if anything. */
  final CompletableFuture<Void> stopped = new CompletableFuture<>();

  private final Gateways gateways;
  private final MemberOptions options;
  private final ShardHandler handler;
  private final boolean rejoins;
  private final Shards shards = new Shards();
  private final Map<Token, Grant> grants = new HashMap<>();
  private final Set<Task> running = new HashSet<>();

  /** What the application's threads read. */
  private final Map<Integer, Grant> owned = new ConcurrentSkipListMap<>();

  /** Completes when its holder gives the member up. */
  private final CompletableFuture<Void> givenUp = new CompletableFuture<>();

  /** Completes once it has stopped, and all its memberships are withdrawn. */
  private final CompletableFuture<Void> released = new CompletableFuture<>();

  private int withdrawals;
  private volatile Membership membership;
  private Caller joining = new Caller();
  private Phase phase = Phase.JOINING;
  private Runnable progress = () -> {};
  private @Nullable EvenkeelException failure;
  private boolean isLeaving;
  private boolean isStepDue;
  private int loading;
  private long rejoinAt;

  Worker(Gateways gateways, MemberOptions options, ShardHandler handler, boolean rejoins) {
    this.gateways = gateways;
    this.options = options;
    this.handler = handler;
    this.rejoins = rejoins;
    loop = gateways.loop;
    membership = new Membership(gateways, options, shards, this::changed);
    loop.hold(this);
  }

  /** The member whose callback runs on this thread. Nothing there may wait for it. */
  static Optional<Worker> calling() {
    return Optional.ofNullable(CALLING.get());
  }

  CompletableFuture<Void> start(long timeout, Caller caller) {
    joining = caller;
    return membership
        .join(timeout, caller)
        .whenComplete(
            (done, error) -> {
              joining = new Caller();
              if (error == null) {
                activate();
              } else {
                stop();
              }
            });
  }

  String id() {
    return membership.id;
  }

  List<Grant> owned() {
    return owned.values().stream().filter(grant -> !grant.isLost()).toList();
  }

  boolean hasGrants() {
    return shards.hasGrants();
  }

  void onProgress(Runnable listener) {
    progress = listener;
  }

  @Override
  public CompletableFuture<Void> release() {
    isLeaving = true;
    if (!rejoins) {
      // The grant of a lock. The work on a shard has to hear of every end.
      owned().forEach(grant -> grant.expiry.release());
    }
    joining.cancel(new ClosedException("the member or its client is closed"));
    givenUp.complete(null);
    changed();
    return released;
  }

  @Override
  public void abort() {
    membership.expiry.end();
    List.copyOf(grants.values()).forEach(Grant::end);
    stopped.completeExceptionally(Loop.closed());
    released.complete(null);
  }

  private void activate() {
    phase = Phase.ACTIVE;
    changed();
  }

  /**
   * Takes the next step in a task of its own, so that steps never nest, and a burst of changes
   * takes one.
   */
  private void changed() {
    if (!isStepDue) {
      isStepDue = loop.execute(this::step);
    }
  }

  private void step() {
    isStepDue = false;
    if (phase == Phase.ACTIVE && membership.expiry.isOver()) {
      endLease();
    }
    if (isLeaving || phase != Phase.ACTIVE) {
      shards.unloadAll();
      running.forEach(task -> grant(task).end());
    }
    dispatch();
    if (phase == Phase.ACTIVE) {
      membership.report(isLeaving);
    } else if (phase == Phase.UNLOADING && isLeaving && shards.isUnloaded()) {
      stop();
    } else if (phase == Phase.UNLOADING
        && !isLeaving
        && (shards.isUnloaded() || Time.now() >= rejoinAt)) {
      loop.warn("the lease in pool " + options.poolName() + " has ended; joining again", null);
      replaceMembership();
      rejoin(0);
    }
    progress.run();
  }

  private void endLease() {
    phase = Phase.UNLOADING;
    membership.expiry.end();
    grants.values().forEach(Grant::end);
    isLeaving |= !rejoins;
    if (membership.refusal != null) {
      fail(membership.refusal);
    }
    // It joins again even if a callback hangs.
    rejoinAt = Time.now() + options.leaseLength();
    if (!isLeaving) {
      loop.schedule(options.leaseLength() + 1, this::changed);
    }
  }

  private void replaceMembership() {
    if (shards.isUnloaded()) {
      track(membership.withdraw());
    }
    membership = new Membership(gateways, options, shards, this::changed);
  }

  /** A join is repeated under one id, so that joins in doubt do not pile up in an outage. */
  private void rejoin(int failures) {
    phase = Phase.JOINING;
    CompletableFuture<Void> joined =
        loop.sleep(Time.backoff(failures), joining)
            .thenCompose(slept -> membership.join(loop.timeout, joining));
    Futures.on(
        joined,
        done -> activate(),
        error -> {
          if (!isLeaving && (error.isTransient() || Membership.isGone(error))) {
            loop.warn("cannot join pool " + options.poolName() + ": " + error.getMessage(), null);
            if (Membership.isGone(error)) {
              replaceMembership();
            }
            rejoin(failures + 1);
            return;
          }
          if (!isLeaving) {
            fail(error);
          }
          phase = Phase.UNLOADING;
          changed();
        });
  }

  /**
   * Stops without releasing anything, since a shard may still be loaded. The shards move on expiry.
   */
  private void fail(EvenkeelException cause) {
    loop.warn("the member of pool " + options.poolName() + " stops", cause);
    failure = failure == null ? cause : failure;
    membership.expiry.end();
    Loop.release(this);
  }

  private void stop() {
    phase = Phase.STOPPED;
    if (failure != null) {
      track(completedFuture(null));
      stopped.completeExceptionally(failure);
      return;
    }
    // The holder of a lost lock may still be stopping.
    var mayPassOn = givenUp.copy();
    long left = Math.max(membership.expiresAt() - Time.now(), 0);
    loop.onTimeout(mayPassOn, left, () -> mayPassOn.complete(null));
    track(mayPassOn.thenCompose(now -> membership.withdraw()));
    stopped.complete(null);
  }

  /** Closing the member or the client waits for withdrawals, within its timeout. */
  private void track(CompletableFuture<Void> withdrawal) {
    withdrawals++;
    Futures.after(
        withdrawal,
        () -> {
          if (--withdrawals == 0 && phase == Phase.STOPPED) {
            loop.drop(this);
            released.complete(null);
          }
        });
  }

  private void dispatch() {
    int unloadsMax = phase == Phase.ACTIVE ? options.workers : URGENT_UNLOADS_MAX;
    while (true) {
      Task task = shards.next(loading < options.workers, running.size() - loading < unloadsMax);
      if (task == null) {
        return;
      }
      if (task.loads()) {
        loading++;
        grants.put(
            task.grant(), new Grant(gateways, options.poolName(), task.grant(), membership.expiry));
      }
      running.add(task);
      begin(task, grant(task));
    }
  }

  private void begin(Task task, Grant grant) {
    if (task.loads()) {
      run(
          task,
          () -> {
            handler.load(grant);
            return () -> finish(task, false);
          });
    } else if (task.mayDecline()) {
      run(task, () -> handler.mayUnload(grant) ? () -> unload(task) : () -> finish(task, true));
    } else {
      unload(task);
    }
  }

  /** The grant ends first, because the handler may wait for work that runs until then. */
  private void unload(Task task) {
    Grant grant = grant(task);
    grant.end();
    run(
        task,
        () -> {
          handler.unload(grant);
          return () -> finish(task, false);
        });
  }

  /** Runs a callback on a thread of its own, and then on the loop the step that it returns. */
  private void run(Task task, Callable<Runnable> callback) {
    loop.callBack(() -> runHere(task, callback));
  }

  private void runHere(Task task, Callable<Runnable> callback) {
    CALLING.set(this);
    try {
      loop.execute(callback.call());
    } catch (Throwable thrown) {
      loop.execute(() -> threw(task, thrown));
    } finally {
      CALLING.remove();
    }
  }

  private void threw(Task task, Throwable thrown) {
    Grant grant = grant(task);
    String what = grant + " could not be " + (task.loads() ? "loaded" : "unloaded");
    if (task.loads()) {
      shards.failed.add(task.grant());
    } else if (task.mayDecline() && grant.isLost()) {
      shards.interrupted.add(task.grant());
    }
    if (task.loads() && !grant.isLost()) {
      loop.warn(what + ", and is handed on", thrown);
      var reported = new CompletableFuture<Void>();
      Futures.on(
          membership.reportFailure(task.grant(), thrown),
          done -> reported.complete(null),
          unreported -> loop.schedule(UNREPORTED_FAILURE_MILLIS, () -> reported.complete(null)));
      Futures.after(grant.expiry.ended, () -> reported.complete(null));
      Futures.after(reported, () -> loop.execute(() -> finish(task, false)));
      return;
    }
    if (task.mayDecline() || shards.failed.contains(task.grant())) {
      loop.warn(what, thrown);
    } else {
      // Its work may go on beside the next owner's, which only the end of the process can stop.
      fail(new EvenkeelException(what + "; end this process", thrown));
    }
    finish(task, task.mayDecline());
  }

  private void finish(Task task, boolean isDeclined) {
    Grant grant = grant(task);
    running.remove(task);
    loading -= task.loads() ? 1 : 0;
    shards.finish(task, isDeclined);
    if (!shards.loaded.contains(task.grant())) {
      grants.remove(task.grant());
      owned.remove(grant.shard());
      grant.end();
    } else if (!shards.failed.contains(task.grant())) {
      owned.put(grant.shard(), grant);
    }
    changed();
  }

  private Grant grant(Task task) {
    return requireNonNull(grants.get(task.grant()));
  }
}
