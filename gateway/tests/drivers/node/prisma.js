// Prisma, with its adapter for pg: a transaction, an update. The successor has a start-up ticket.

import { PrismaPg } from '@prisma/adapter-pg';
import { PrismaClient } from '@prisma/client';
import { NEWER_OPTIONS, PRESENT, URL, refused } from './bed.js';

const client = (options) =>
  new PrismaClient({ adapter: new PrismaPg({ connectionString: URL, options, max: 1 }) });
const holder = client();
const write = (v) => holder.$transaction(async (transaction) => {
  await transaction.$executeRawUnsafe(PRESENT);
  await transaction.order.update({ where: { id: 1 }, data: { v } });
});
await write('by Prisma');

const newer = client(NEWER_OPTIONS);
await newer.$queryRaw`SELECT 1`;
const code = (error) => error.meta.driverAdapterError.cause.code;
await refused('@prisma/client', () => write('late'), code);
await newer.$disconnect();
await holder.$disconnect();
