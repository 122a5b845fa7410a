package evenkeel.client;

import static java.util.Objects.requireNonNull;

import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;

/**
 * A member of a pool. If its lease ends, it unloads everything and joins again. Closing it unloads
 * everything and leaves the pool; in one of its own callbacks, {@link #close} does not wait for
 * that.
 */
public final class Member implements Handle {
  private final Worker worker;
  private final Notices stops;

  Member(Worker worker) {
    this.worker = worker;
    stops = new Notices(worker.loop, worker.stopped, stop -> Futures.forward(worker.stopped, stop));
  }

  /** It is a new one after a lease has ended. */
  public String id() {
    return worker.id();
  }

  /** The shards that are loaded and not lost, in order. */
  public List<Grant> owned() {
    return worker.owned();
  }

  /** Waits until the member has left. Throws what has stopped it, if anything. */
  public void await() {
    if (isInCallback()) {
      throw new IllegalStateException(
          "a callback cannot wait for its own member, which waits for the callback");
    }
    try {
      worker.stopped.get();
    } catch (ExecutionException e) {
      throw Futures.cause(requireNonNull(e.getCause()));
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
      throw new CancelledException("the thread was interrupted");
    }
  }

  /** As {@link #await}. */
  public CompletableFuture<Void> whenStopped() {
    return stops.next();
  }

  @Override
  public void close() {
    if (isInCallback()) {
      var _ = closeAsync();
    } else {
      worker.loop.close(worker);
    }
  }

  @Override
  public CompletableFuture<Void> closeAsync() {
    return worker.loop.closeAsync(worker);
  }

  private boolean isInCallback() {
    return Worker.calling().filter(worker::equals).isPresent();
  }
}
