package evenkeel.tests;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.KeyValue;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.Future;
import java.util.stream.Stream;

final class EtcdStore implements Store {
  private static final long CALL_SECONDS_MAX = 30;

  private final Client client;
  private final KV records;

  /** It holds all locks. Nothing renews it, so it outlasts any benchmark. */
  private final long locksLease;

  EtcdStore(String addresses) throws Exception {
    Stream<String> urls = Stream.of(addresses.split(",", -1)).map(address -> "http://" + address);
    client = Client.builder().endpoints(urls.toArray(String[]::new)).build();
    records = client.getKVClient();
    locksLease = grant(Duration.ofDays(1));
  }

  @Override
  public void put(String key, byte[] value) throws Exception {
    await(records.put(bytes(key), ByteSequence.from(value)));
  }

  @Override
  public void get(String key) throws Exception {
    Store.require(find(key).getVersion() > 0, key);
  }

  @Override
  public void swap(String key, byte[] value) throws Exception {
    var revision = CmpTarget.modRevision(find(key).getModRevision());
    var swap = records.txn().If(new Cmp(bytes(key), Cmp.Op.EQUAL, revision)).Then(putOf(key, value));
    Store.require(await(swap.commit()).isSucceeded(), "an unchanged record");
  }

  @Override
  public void batch(List<String> keys, byte[] value) throws Exception {
    Op[] puts = keys.stream().map(key -> putOf(key, value)).toArray(Op[]::new);
    await(records.txn().Then(puts).commit());
  }

  @Override
  public int count(String prefix) throws Exception {
    GetOption all = GetOption.builder().isPrefix(true).build();
    return await(records.get(bytes(prefix), all)).getKvs().size();
  }

  @Override
  public void lock(String key) throws Exception {
    ByteSequence held = await(client.getLockClient().lock(bytes(key), locksLease)).getKey();
    await(client.getLockClient().unlock(held));
  }

  @Override
  public void session(String key, byte[] value) throws Exception {
    long lease = grant(TTL);
    PutOption leased = PutOption.builder().withLeaseId(lease).build();
    await(records.put(bytes(key), ByteSequence.from(value), leased));
    await(client.getLeaseClient().revoke(lease));
  }

  @Override
  public void close() {
    client.close();
  }

  private KeyValue find(String key) throws Exception {
    return await(records.get(bytes(key))).getKvs().getFirst();
  }

  private long grant(Duration ttl) throws Exception {
    return await(client.getLeaseClient().grant(ttl.toSeconds())).getID();
  }

  private static Op putOf(String key, byte[] value) {
    return Op.put(bytes(key), ByteSequence.from(value), PutOption.DEFAULT);
  }

  private static ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
  }

  private static <T> T await(Future<T> response) throws Exception {
    return response.get(CALL_SECONDS_MAX, SECONDS);
  }
}
