package evenkeel.client;

/**
 * A member's callbacks. They may block and call the client, and never run at once for one shard.
 */
public interface ShardHandler {
  /**
   * Starts the work on a shard. If it throws, the shard is unloaded and goes to another member. A
   * long load should look at {@link Grant#isLost}.
   */
  void load(Grant grant) throws Exception;

  /**
   * Stops the work on a shard, which passes on once this returns. {@link Grant#isLost} is true by
   * now, so this may wait for work that runs until then. If it throws, a shard that was only asked
   * for stays, and is loaded again. Otherwise the member stops, and {@link Member#await} throws.
   */
  void unload(Grant grant) throws Exception;

  /** Asked before a rebalance takes a shard, but not when the member leaves or its lease ends. */
  default boolean mayUnload(Grant grant) {
    return true;
  }
}
