package evenkeel.tests;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;
import java.util.stream.IntStream;

/**
 * Runs the workloads of {@code benches/clients/run.py} through a Java client, with a thread for each
 * caller: {@code evenkeel|etcd ADDRESSES}.
 */
public final class Benchmark {
  private static final int OWN_KEYS = 10;
  private static final int BATCH_KEYS = 4;

  /** Values are random parts of this, so they do not compress. */
  private static final byte[] NOISE = new byte[16 << 20];

  private Benchmark() {}

  public static void main(String[] args) throws Exception {
    if (args.length != 2 || !List.of("evenkeel", "etcd").contains(args[0])) {
      System.err.println("usage: evenkeel|etcd HOST:PORT,…");
      System.exit(2);
    }
    ThreadLocalRandom.current().nextBytes(NOISE);
    var lines = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    try (Store store =
        args[0].equals("evenkeel") ? new EvenkeelStore(args[1]) : new EtcdStore(args[1])) {
      for (String line = lines.readLine(); line != null; line = lines.readLine()) {
        System.out.println(Measurement.parse(line).rate(store));
      }
    }
  }

  /** One line of the input. */
  private record Measurement(
      String workload, int callers, int valueBytes, int millis, int callsMin) {
    static Measurement parse(String line) {
      String[] words = line.split(" ", -1);
      int[] numbers = Arrays.stream(words).skip(1).mapToInt(Integer::parseInt).toArray();
      return new Measurement(words[0], numbers[0], numbers[1], numbers[2], numbers[3]);
    }

    double rate(Store store) throws Exception {
      long began = System.nanoTime();
      List<Callable<Integer>> tasks =
          IntStream.range(0, callers)
              .<Callable<Integer>>mapToObj(caller -> () -> repeat(store, caller, began))
              .toList();
      long calls = 0;
      try (var threads = Executors.newFixedThreadPool(callers)) {
        for (Future<Integer> count : threads.invokeAll(tasks)) {
          calls += count.get();
        }
      }
      return calls * 1e9 / (System.nanoTime() - began);
    }

    private int repeat(Store store, int caller, long began) throws Exception {
      int count = 0;
      while (count < callsMin || System.nanoTime() - began < millis * 1_000_000L) {
        call(store, caller, count++);
      }
      return count;
    }

    private void call(Store store, int caller, int number) throws Exception {
      String key = "own/" + caller + "/" + number % OWN_KEYS;
      switch (workload) {
        case "put" -> store.put(key, value());
        case "get" -> store.get(key);
        case "swap" -> store.swap(key, value());
        case "batch" ->
            store.batch(
                IntStream.range(0, BATCH_KEYS).mapToObj(i -> "groups/" + caller + "/" + i).toList(),
                value());
        case "list" -> Store.require(store.count("own/" + caller + "/") == OWN_KEYS, "all records");
        case "lock" -> store.lock("locks/" + caller);
        case "session" -> store.session("sessions/" + caller, value());
        default -> throw new IllegalArgumentException("there is no workload " + workload);
      }
    }

    private byte[] value() {
      int start = ThreadLocalRandom.current().nextInt(NOISE.length - valueBytes);
      return Arrays.copyOfRange(NOISE, start, start + valueBytes);
    }
  }
}
