package evenkeel.client;

import java.util.Optional;
import java.util.OptionalLong;

/**
 * What one operation did.
 *
 * @param version the record's version afterwards, or 0 if there is none
 * @param existed whether there was a record before
 * @param revision the record's new revision, if it was written
 * @param sum the value after an increment
 * @param token for a write with a TTL, a number that is greater than the key's earlier ones
 * @param entry what a get has found
 */
public record Result(
    int partition,
    long position,
    long version,
    boolean existed,
    Optional<Revision> revision,
    OptionalLong sum,
    OptionalLong token,
    Optional<Entry> entry) {}
