package evenkeel.client;

import com.google.protobuf.MessageLite;
import evenkeel.v1.RecordsOuterClass.PartitionPosition;
import evenkeel.v1.RecordsOuterClass.WatchEvent;
import evenkeel.v2.RecordsOuterClass.WatchResponse;
import evenkeel.v3.RecordsOuterClass.WatchRequest;
import java.util.HashMap;
import java.util.Map;
import java.util.Objects;

/**
 * The source of a watch. It keeps the cursor after the last change that was taken, which any thread
 * may read.
 */
final class Changes extends Source<WatchResponse, Change> {
  private final WatchRequest selected;
  private final Map<Integer, Long> positions;
  private final Map<Integer, Long> inside;
  private String cluster;

  /** The position of the response whose changes are pending. */
  private long end;

  Changes(WatchRequest selected, Cursor start) {
    super(Methods.WATCH);
    this.selected = selected;
    positions = new HashMap<>(start.positions);
    inside = new HashMap<>(start.inside);
    cluster = start.cluster;
  }

  synchronized Cursor cursor() {
    return new Cursor(cluster, positions, inside);
  }

  @Override
  synchronized MessageLite request() {
    var request = selected.toBuilder().setClusterUuid(cluster);
    positions.forEach(
        (id, at) ->
            request.addAfter(PartitionPosition.newBuilder().setPartitionId(id).setPosition(at)));
    return request.build();
  }

  @Override
  synchronized void decode(WatchResponse response) {
    cluster = response.getClusterUuid().isEmpty() ? cluster : response.getClusterUuid();
    end = response.getPosition();
    int partition = response.getPartitionId();
    long delivered = inside.getOrDefault(partition, 0L);
    for (var event : response.getEventsList()) {
      if (delivered-- <= 0
          || event.getRecord().getPosition() > positions.getOrDefault(partition, 0L) + 1) {
        pending.add(
            new Change(
                new Entry(event.getRecord()),
                event.getKind() == WatchEvent.Kind.KIND_DELETE,
                event.getExpired()));
      }
    }
    if (pending.isEmpty()) {
      reach(partition, end);
    }
  }

  @Override
  synchronized Change take() {
    Change change = pending.remove();
    int partition = change.entry().partition();
    long position = change.entry().position();
    if (!pending.isEmpty() && pending.element().entry().position() == position) {
      reach(partition, position - 1);
      inside.merge(partition, 1L, Long::sum);
    } else {
      reach(partition, pending.isEmpty() ? end : position);
    }
    return change;
  }

  private void reach(int partition, long position) {
    if (!Objects.equals(positions.put(partition, position), position)) {
      inside.remove(partition);
    }
  }
}
