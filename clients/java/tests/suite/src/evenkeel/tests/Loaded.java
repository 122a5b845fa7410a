package evenkeel.tests;

import evenkeel.client.Grant;
import evenkeel.client.ShardHandler;
import java.util.Map;
import java.util.concurrent.ConcurrentSkipListMap;

/** A handler that notes what it has loaded. */
class Loaded implements ShardHandler {
  final Map<Integer, Long> tokens = new ConcurrentSkipListMap<>();

  @Override
  public void load(Grant grant) throws Exception {
    tokens.put(grant.shard(), grant.token());
  }

  @Override
  public void unload(Grant grant) throws Exception {
    grant.whenLost().get();
    tokens.remove(grant.shard());
  }
}
