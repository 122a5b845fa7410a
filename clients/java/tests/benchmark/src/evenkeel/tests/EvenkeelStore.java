package evenkeel.tests;

import evenkeel.client.Bytes;
import evenkeel.client.Client;
import evenkeel.client.LockOptions;
import evenkeel.client.Operation;
import evenkeel.client.Session;
import java.util.List;

final class EvenkeelStore implements Store {
  private final Client client;

  EvenkeelStore(String addresses) {
    client = Client.builder().gateways(addresses).build();
  }

  @Override
  public void put(String key, byte[] value) {
    client.execute(putOf(key, value));
  }

  @Override
  public void get(String key) {
    Store.require(client.get(key).isPresent(), key);
  }

  @Override
  public void swap(String key, byte[] value) {
    var revision = client.get(key).orElseThrow().revision().orElseThrow();
    client.execute(putOf(key, value).ifRevision(revision));
  }

  @Override
  public void batch(List<String> keys, byte[] value) {
    client.batch(keys.stream().map(key -> putOf(key, value)).toList());
  }

  @Override
  public int count(String prefix) {
    return client.list(prefix).toList().size();
  }

  @Override
  public void lock(String key) {
    client.lockKey(key, LockOptions.defaults().withTtl(TTL)).close();
  }

  @Override
  public void session(String key, byte[] value) {
    try (Session session = client.session(TTL)) {
      session.put(putOf(key, value));
    }
  }

  @Override
  public void close() {
    client.close();
  }

  private static Operation putOf(String key, byte[] value) {
    return Operation.put(Bytes.of(key), Bytes.of(value));
  }
}
