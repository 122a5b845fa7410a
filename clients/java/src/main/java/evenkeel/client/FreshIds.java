package evenkeel.client;

import java.nio.ByteBuffer;
import java.security.NoSuchAlgorithmException;
import java.security.SecureRandom;

/**
 * Random ids from the kernel. Processes that were restored from one snapshot share the state and
 * the buffer of every generator in the JVM, but seeds are read anew each time.
 */
final class FreshIds {
  private static final SecureRandom SEEDS = seeds();

  private FreshIds() {}

  /** It is never 0. */
  static long next() {
    return ByteBuffer.wrap(SEEDS.generateSeed(Long.BYTES)).getLong() | 1;
  }

  private static SecureRandom seeds() {
    try {
      return SecureRandom.getInstance("NativePRNGNonBlocking");
    } catch (NoSuchAlgorithmException notUnix) {
      return new SecureRandom();
    }
  }
}
