package evenkeel.client;

import evenkeel.v1.PoolsOuterClass;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.stream.Collectors;

/**
 * A pool as its readers see it.
 *
 * @param members in the order in which they joined
 */
public record Pool(String name, int shards, long revision, List<Pool.MemberInfo> members) {
  /**
   * One member of a pool.
   *
   * @param tokens by shard, for the shards that it owns
   */
  public record MemberInfo(
      String id, String name, String info, Map<Integer, Long> tokens, boolean leaving) {}

  public Optional<MemberInfo> owner(int shard) {
    return members.stream().filter(member -> member.tokens().containsKey(shard)).findAny();
  }

  static Pool of(PoolsOuterClass.Pool pool) {
    List<MemberInfo> members = new ArrayList<>();
    for (PoolsOuterClass.PoolMember one : pool.getMembersList()) {
      Map<Integer, Long> tokens =
          one.getOwnsList().stream()
              .collect(
                  Collectors.toUnmodifiableMap(
                      PoolsOuterClass.Grant::getShard, PoolsOuterClass.Grant::getToken));
      members.add(
          new MemberInfo(
              one.getMemberId(), one.getName(), one.getInfo(), tokens, one.getLeaving()));
    }
    return new Pool(pool.getName(), pool.getShards(), pool.getRevision(), List.copyOf(members));
  }
}
