/** The lowest supported version of each library, with the types of the newest. */

import { createRequire } from 'node:module';

const load = createRequire(import.meta.url);

export const lowest = {
  pg: load('pg-lowest') as typeof import('pg'),
  mysql: load('mysql2-lowest/promise') as typeof import('mysql2/promise'),
  postgres: load('postgres-lowest').default as typeof import('postgres').default,
  Redis: load('ioredis-lowest') as typeof import('ioredis').Redis,
  redis: load('redis-lowest') as typeof import('redis'),
};
