package evenkeel.tests;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import evenkeel.client.Bytes;
import evenkeel.client.Client;
import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.KV;
import java.lang.management.ManagementFactory;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.LongAdder;
import java.util.stream.IntStream;
import java.util.stream.Stream;

/**
 * Many callers of one client, each with one blocking put in flight: {@code evenkeel|etcd ADDRESSES
 * SECONDS CALLERS}. Prints writes per second, failed writes, and the live heap in bytes before and
 * after.
 */
public final class Benchmark {
  private interface Writer {
    void put(String key) throws Exception;
  }

  private final LongAdder written = new LongAdder();
  private final LongAdder failed = new LongAdder();
  private volatile boolean isOver;

  public static void main(String[] args) throws InterruptedException {
    if (args.length != 4 || !List.of("evenkeel", "etcd").contains(args[0])) {
      System.err.println("usage: evenkeel|etcd HOST:PORT,… SECONDS CALLERS");
      System.exit(2);
    }
    Duration time = Duration.ofSeconds(Long.parseLong(args[2]));
    int callers = Integer.parseInt(args[3]);
    if (args[0].equals("evenkeel")) {
      try (var client = Client.builder().gateways(args[1]).build()) {
        new Benchmark().run(key -> client.put(Bytes.of(key), Bytes.of(value())), time, callers);
      }
    } else {
      String[] urls =
          Stream.of(args[1].split(",", -1))
              .map(address -> "http://" + address)
              .toArray(String[]::new);
      try (var client = io.etcd.jetcd.Client.builder().endpoints(urls).build()) {
        KV records = client.getKVClient();
        new Benchmark()
            .run(
                key ->
                    records
                        .put(ByteSequence.from(key, UTF_8), ByteSequence.from(value()))
                        .get(15, SECONDS),
                time,
                callers);
      }
    }
    System.exit(0);
  }

  private static byte[] value() {
    byte[] value = new byte[256];
    ThreadLocalRandom.current().nextBytes(value);
    return value;
  }

  private void run(Writer writer, Duration time, int callers) throws InterruptedException {
    List<Thread> threads =
        IntStream.range(0, callers)
            .mapToObj(caller -> new Thread(() -> write(writer, caller)))
            .toList();
    threads.forEach(Thread::start);
    Thread.sleep(time.toMillis() / 2);
    long heapBefore = liveHeap();
    long writtenBefore = written.sum();
    long began = System.nanoTime();
    Thread.sleep(time.toMillis());
    long perSecond =
        Math.round((written.sum() - writtenBefore) * 1e9 / (double) (System.nanoTime() - began));
    System.out.println(perSecond + " " + failed.sum() + " " + heapBefore + " " + liveHeap());
    isOver = true;
    for (Thread thread : threads) {
      thread.join();
    }
  }

  private void write(Writer writer, int caller) {
    for (long count = 0; !isOver; count++) {
      try {
        writer.put("key-" + caller + "-" + count % 1000);
        written.increment();
      } catch (Exception e) {
        failed.increment();
      }
    }
  }

  /** What the heap's pools held when a collection ended, since the callers go on allocating. */
  private static long liveHeap() {
    System.gc();
    return ManagementFactory.getMemoryPoolMXBeans().stream()
        .filter(pool -> pool.getCollectionUsage() != null)
        .mapToLong(pool -> pool.getCollectionUsage().getUsed())
        .sum();
  }
}
