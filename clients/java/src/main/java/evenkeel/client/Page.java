package evenkeel.client;

import java.util.List;
import java.util.Optional;

/**
 * Records in key order.
 *
 * @param nextToken for {@link Query#withPageToken}; empty on the last page
 * @param cursor a watch after the first page's misses no change. A stale list of several pages has
 *     none.
 */
public record Page(List<Entry> entries, Optional<Bytes> nextToken, Optional<Cursor> cursor) {}
