package evenkeel.tests;

import java.time.Duration;
import java.util.List;

/** One system behind its Java client, with default settings. */
interface Store extends AutoCloseable {
  /** That of locks and sessions. */
  Duration TTL = Duration.ofMinutes(1);

  void put(String key, byte[] value) throws Exception;

  /** Fails if the record is missing. */
  void get(String key) throws Exception;

  /** Gets a record, and replaces it on the condition that it has not changed. */
  void swap(String key, byte[] value) throws Exception;

  /** Gives all keys the value, atomically. */
  void batch(List<String> keys, byte[] value) throws Exception;

  /** Lists the prefix with its values. */
  int count(String prefix) throws Exception;

  /** Takes a lock that is free, and releases it. */
  void lock(String key) throws Exception;

  /** Begins a session, puts one record in it, and ends it. */
  void session(String key, byte[] value) throws Exception;

  @Override
  void close();

  static void require(boolean holds, String expected) {
    if (!holds) {
      throw new IllegalStateException("expected " + expected);
    }
  }
}
