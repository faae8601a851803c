/** OpenTelemetry's default instrumentation of pg and mysql2. Import this before the drivers. */

import { createRequire } from 'node:module';
import { MySQL2Instrumentation } from '@opentelemetry/instrumentation-mysql2';
import { PgInstrumentation } from '@opentelemetry/instrumentation-pg';
import { type ReadableSpan, TracerProvider } from '@opentelemetry/sdk-trace';

/** The distinct spans of the statements that present tickets. */
export const presentations = new Set<string>();

function onEnd({ name, attributes, status, events }: ReadableSpan): void {
  const text = JSON.stringify([name, attributes, status, events]);
  if (/ticket|lk1\./.test(text)) {
    presentations.add(text);
  }
}

const spanProcessors = [{ onStart() {}, onEnd, async forceFlush() {}, async shutdown() {} }];
for (const instrumentation of [new PgInstrumentation(), new MySQL2Instrumentation()]) {
  instrumentation.setTracerProvider(new TracerProvider({ spanProcessors }));
}
// The instrumentation sees `require`, but not `import`.
for (const name of ['pg', 'mysql2']) {
  createRequire(import.meta.url)(name);
}
