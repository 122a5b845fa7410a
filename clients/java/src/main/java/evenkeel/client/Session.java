package evenkeel.client;

import static java.util.Objects.requireNonNull;

import java.util.concurrent.CompletableFuture;

/**
 * Records that vanish with this process. The client keeps them alive, and deletes them when the
 * session is closed.
 *
 * <p>A session is lost once one of them may have expired, or somebody else has changed it. A put or
 * delete that is cancelled, or whose outcome is unknown, is completed in the background.
 */
public final class Session implements Lease, Handle {
  private final Loop loop;
  private final Keeper keeper;

  Session(Loop loop, Keeper keeper) {
    this.loop = loop;
    this.keeper = keeper;
  }

  /**
   * Writes a record that belongs to this session.
   *
   * @throws FencedException if the session is lost
   */
  public Result put(String key, String value) {
    return put(Operation.put(key, value));
  }

  /** Applies an {@link Operation#put}, which may have a condition but no TTL. */
  public Result put(Operation put) {
    return loop.call(putting(put));
  }

  public CompletableFuture<Result> putAsync(Operation put) {
    return loop.submit(putting(put));
  }

  /** Deletes one of this session's records. It leaves any other alone. */
  public void delete(String key) {
    delete(Bytes.of(key));
  }

  public void delete(Bytes key) {
    loop.call(deleting(key));
  }

  public CompletableFuture<Void> deleteAsync(Bytes key) {
    return loop.submit(deleting(key));
  }

  @Override
  public boolean isLost() {
    return keeper.expiry.isOver();
  }

  @Override
  public CompletableFuture<Void> whenLost() {
    return keeper.expiry.whenOver();
  }

  @Override
  public void close() {
    loop.close(keeper);
  }

  @Override
  public CompletableFuture<Void> closeAsync() {
    return loop.closeAsync(keeper);
  }

  private Loop.Action<Result> putting(Operation put) {
    if (put.kind != Operation.Kind.PUT || put.ttl != null) {
      throw new IllegalArgumentException(
          put + " cannot belong to a session; pass a put without a TTL");
    }
    return caller -> keeper.put(put, caller);
  }

  private Loop.Action<Void> deleting(Bytes key) {
    requireNonNull(key, "key");
    return caller -> keeper.delete(key, caller);
  }
}
