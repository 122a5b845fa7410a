/**
 * The client of Evenkeel. Start at {@link evenkeel.client.Client}.
 *
 * <p>Everything here is thread-safe. A method blocks, unless its name ends in {@code Async}. An
 * interrupt ends a blocking call, and so does cancelling a future or completing it, as {@code
 * orTimeout} does. A cancelled write may still be applied. Futures complete on threads of their
 * own, so a callback may block and may call the client.
 */
@NullMarked
package evenkeel.client;

import org.jspecify.annotations.NullMarked;
