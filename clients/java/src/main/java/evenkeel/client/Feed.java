package evenkeel.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.time.Duration;
import java.util.Iterator;
import java.util.NoSuchElementException;
import java.util.Optional;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentLinkedQueue;

/**
 * Items from the cluster, in order and across gateways. It reads only as fast as they are taken,
 * and a wait that is interrupted or cancelled loses none. A feed that is dropped without being
 * closed ends with its garbage collection.
 */
public sealed class Feed<T> implements Handle, Iterable<T> permits Watch {
  private final Loop loop;
  private final Subscription<?, T> subscription;
  private volatile boolean isClosed;

  /** What an iterator has found, and nobody has taken yet. */
  private final Queue<T> peeked = new ConcurrentLinkedQueue<>();

  Feed(Loop loop, Subscription<?, T> subscription) {
    this.loop = loop;
    this.subscription = subscription;
  }

  static <T> Loop.Action<Feed<T>> opening(Gateways gateways, Source<?, T> source) {
    var subscription = new Subscription<>(gateways, source);
    return caller -> completedFuture(subscription.openFor(new Feed<>(gateways.loop, subscription)));
  }

  /**
   * Waits for the next item.
   *
   * @throws UnavailableException if a watch could not resume for a minute. It keeps trying, so you
   *     may wait again.
   * @throws OverloadedException if a limit has refused to open the feed, and no gateway has
   *     admitted it within the client's timeout. Open another one later.
   * @throws ClosedException if the feed or its client is closed
   */
  public T next() {
    T item = peeked.poll();
    return item != null ? item : loop.call(caller -> subscription.next(caller));
  }

  public CompletableFuture<T> nextAsync() {
    T item = peeked.poll();
    return item != null ? completedFuture(item) : loop.submit(caller -> subscription.next(caller));
  }

  /** As {@link #next}, but empty if nothing comes in time. */
  public Optional<T> poll(Duration timeout) {
    long millis = Time.millis(timeout);
    T item = peeked.poll();
    return item != null
        ? Optional.of(item)
        : loop.call(caller -> subscription.poll(millis, caller));
  }

  /** Called before an iterator looks ahead. */
  void willPeek() {}

  boolean hasPeeked() {
    return !peeked.isEmpty();
  }

  /** Takes items as {@link #next} does, and ends when this feed is closed. */
  @Override
  public Iterator<T> iterator() {
    return new Iterator<>() {
      @Override
      public boolean hasNext() {
        try {
          if (!hasPeeked()) {
            willPeek();
            peeked.add(Feed.this.next());
          }
        } catch (ClosedException e) {
          if (!isClosed) {
            throw e;
          }
        }
        return hasPeeked();
      }

      @Override
      public T next() {
        if (!hasNext()) {
          throw new NoSuchElementException("the feed is closed");
        }
        return Feed.this.next();
      }
    };
  }

  @Override
  public void close() {
    isClosed = true;
    loop.close(subscription);
  }

  @Override
  public CompletableFuture<Void> closeAsync() {
    isClosed = true;
    return loop.closeAsync(subscription);
  }
}
